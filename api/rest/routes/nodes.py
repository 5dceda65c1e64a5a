"""The nodes of the cluster, what operators can do with them, and how machines join.

The requests of `keepstep join` are not in the public API, and ``auth`` checks their token.
"""

from typing import Annotated, Any

from fastapi import APIRouter, Body, Path, Request, Response
from pydantic import ConfigDict, Field

from api.http.body import RequestBody
from api.http.errors import error_responses
from api.http.formats import Page, paginate
from api.joining import protocol
from api.joining.gate import THREADS, get_join_gate
from api.joining.protocol import LIFETIME_S
from api.rest.dependencies import CursorParam, InjectedUseCases, LimitParam
from api.rest.routes.users import require_token
from api.rest.serializers import serialize_cluster, serialize_node, serialize_nodes
from api.security import auth, credentials
from keepstep import schemas
from orchestrator.jobs.spec.value_types import Visible
from orchestrator.nodes.model.node import DesiredNodeState
from orchestrator.nodes.service.nodes import NodeService
from orchestrator.use_cases import UseCases

router = APIRouter(tags=["nodes"])

NodeRefParam = Annotated[
    str, Path(min_length=1, max_length=255, description="Node name or id, 1 to 255 characters.")
]
ACCEPTED: dict[int | str, dict[str, Any]] = {
    202: {"model": schemas.Node, "description": "Saved, but not done yet"}
}


class NodeRequest(RequestBody):
    """Why you ask. It goes into the history."""

    model_config = ConfigDict(str_strip_whitespace=True)
    reason: Annotated[str, Field(min_length=1, max_length=500), Visible] = Field(
        description="A reason of 1 to 500 characters."
    )

    def node_service_for(self, use_cases: UseCases) -> NodeService:
        """Put ``reason`` into the audit log, and return the node service."""
        use_cases.principal.audit(reason=self.reason)
        return use_cases.nodes


class DrainRequest(NodeRequest):
    """How to drain a node."""

    deadline_s: float | None = Field(
        None,
        ge=0,
        le=2592000,
        allow_inf_nan=False,
        description=(
            "Seconds until the machine goes away, 0 to 2592000. "
            "A job that cannot move in time saves and returns to the queue."
        ),
    )


class UncordonRequest(NodeRequest):
    """How to uncordon a node."""

    force: bool = Field(
        False,
        description=(
            "Use the node although it has a fault. KeepStep ignores that fault until it ends."
        ),
    )


class CheckRequest(NodeRequest):
    """How to check a node."""

    clear: bool = Field(
        False,
        description=(
            "After a repair: first end the node's conditions. A fault that persists comes back. "
            "A lost node leaves the list, unless it is cordoned."
        ),
    )


@router.get("/nodes", summary="List nodes", responses=error_responses(422))
def list_nodes(
    use_cases: InjectedUseCases, limit: LimitParam = 50, cursor: CursorParam = None
) -> Page[schemas.Node]:
    """Sorted by name.

    A machine with several workers is listed once for each. Server processes are not listed. A lost
    node stays listed for a day, or as long as it is cordoned.
    """
    views, next_cursor = paginate(use_cases.nodes.nodes(), limit, cursor)
    items = serialize_nodes(use_cases.nodes, views)
    return Page[schemas.Node](items=items, next_cursor=next_cursor)


@router.get("/nodes/{name}", summary="Get a node", responses=error_responses(404, 422))
def get_node(use_cases: InjectedUseCases, name: NodeRefParam) -> schemas.Node:
    """Returns the node with its history."""
    return serialize_node(use_cases.nodes, use_cases.nodes.node(name))


@router.post(
    "/nodes/{name}/cordon",
    summary="Cordon a node",
    responses=error_responses(404, 413, 422),
)
def cordon_node(
    use_cases: InjectedUseCases, name: NodeRefParam, asked: NodeRequest
) -> schemas.Node:
    """Keeps new jobs off the node until a person uncordons it.

    Running jobs stay. This also stops a drain that a person asked for.
    """
    return serialize_node(
        use_cases.nodes, asked.node_service_for(use_cases).cordon(name, asked.reason)
    )


@router.post(
    "/nodes/{name}/drain",
    summary="Drain a node",
    responses=ACCEPTED | error_responses(404, 413, 422),
)
def drain_node(
    use_cases: InjectedUseCases,
    name: NodeRefParam,
    asked: DrainRequest,
    response: Response,
) -> schemas.Node:
    """Cordons the node and moves its jobs to other nodes.

    Returns 202 while it has jobs. When all have left, its `status` is `drained`.
    """
    view = asked.node_service_for(use_cases).cordon(
        name, asked.reason, DesiredNodeState.DRAINING, asked.deadline_s
    )
    response.status_code = 202 if view.jobs else 200
    return serialize_node(use_cases.nodes, view)


@router.post(
    "/nodes/{name}/uncordon",
    summary="Uncordon a node",
    responses=error_responses(404, 409, 413, 422),
)
def uncordon_node(
    use_cases: InjectedUseCases,
    name: NodeRefParam,
    asked: UncordonRequest,
) -> schemas.Node:
    """Lets the node take jobs again at once, and forgets its strikes.

    While its monitor or a check shows a fault, KeepStep's own cordon
    stays unless you use `force`. Returns 409 if that is the only cordon.
    """
    return serialize_node(
        use_cases.nodes, asked.node_service_for(use_cases).uncordon(name, asked.reason, asked.force)
    )


@router.post(
    "/nodes/{name}/check",
    summary="Check a node",
    status_code=202,
    responses=error_responses(404, 409, 413, 422),
)
def check_node(
    use_cases: InjectedUseCases, name: NodeRefParam, asked: CheckRequest
) -> schemas.Node:
    """Starts an active check.

    A cordoned node without jobs is checked under load, and KeepStep lifts its own cordon if it
    passes. Other nodes get a quick check. When `pending_check` is null again, `last_check` has the
    result. Returns 409 if the node is lost or is not a worker, unless you `clear` it.
    """
    service = asked.node_service_for(use_cases)
    request = service.clear if asked.clear else service.check
    return serialize_node(service, request(name, asked.reason))


@router.get("/cluster", summary="Get the cluster's alarms", responses=error_responses())
def get_cluster(use_cases: InjectedUseCases) -> schemas.Cluster:
    """An alarm needs a person: the circuit breaker has stopped automatic cordons, cordons leave no
    node for jobs, or the cluster's head has a problem.
    """
    return serialize_cluster(use_cases.nodes, *use_cases.costs.count_recent_failures())


@router.post(
    "/cluster/reset-breaker",
    summary="Reset the circuit breaker",
    responses=error_responses(413, 422),
)
def reset_breaker(use_cases: InjectedUseCases, asked: NodeRequest) -> schemas.Cluster:
    """Lets KeepStep cordon nodes again, including those that have a fault now.

    Does nothing unless the breaker has tripped.
    """
    asked.node_service_for(use_cases).reset_breaker(asked.reason)
    return get_cluster(use_cases)


machine_router = APIRouter(include_in_schema=False)


class InvitationRequest(RequestBody):
    """How long machines can join."""

    expires_in_s: float = Field(
        LIFETIME_S, ge=1, le=31536000, description="Seconds until the token expires, 1 to 31536000."
    )


@router.post(
    "/join-tokens",
    summary="Create a join token",
    status_code=201,
    responses=error_responses(409, 413, 422),
)
async def create_join_token(
    use_cases: InjectedUseCases,
    request: Request,
    asked: Annotated[InvitationRequest, Body(default_factory=InvitationRequest)],
) -> schemas.Invitation:
    """Returns the line that adds machines to the cluster.

    Its token also ends with the token that you send. Returns 409 unless the server
    runs as `keepstep up --host ADDRESS`.
    """
    require_token(request)
    return get_join_gate(request).invite(asked.expires_in_s, use_cases.principal.token_id or "")


@machine_router.post(protocol.FACTS)
async def describe_server(request: Request) -> protocol.ServerFacts:
    return await get_join_gate(request).describe()


@machine_router.post(protocol.JOIN)
async def join(
    request: Request,
    asked: protocol.JoinRequest,
) -> protocol.JoinVerdict:
    # Decide whether a machine may join the cluster. The checks block on the network,
    # so they run in a thread. ISSUER is the admin who created the join token.
    return await THREADS.run(
        get_join_gate(request).decide,
        asked,
        credentials.client_address(request),
        request.scope[auth.ISSUER],
    )
