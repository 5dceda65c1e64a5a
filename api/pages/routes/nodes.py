"""The pages of all nodes and of one node, and their actions."""

from collections import Counter
from collections.abc import Sequence
from typing import Literal

from fastapi import APIRouter, Request, Response

from api.http.formats import paginate
from api.pages.rendering import CheckedForm, redirect, render_page, validate_form
from api.pages.routes.job_list import JobSearchParam
from api.pages.views import nodes
from api.pages.views.charts import build_node_chart
from api.rest.dependencies import CursorParam, InjectedUseCases
from api.rest.routes.nodes import NodeRefParam, NodeRequest
from api.rest.serializers import serialize_alarms, serialize_node, serialize_nodes
from keepstep import schemas
from orchestrator.errors import RefusedError
from orchestrator.jobs.spec.errors import InvalidSpecError
from orchestrator.nodes.model.node import DesiredNodeState
from orchestrator.nodes.model.records import DAY
from orchestrator.nodes.service.nodes import NodeService
from orchestrator.use_cases import UseCases

PAGE_SIZE = 256
router = APIRouter()
NodeActionName = Literal["cordon", "drain", "uncordon", "check", "clear"]
BREAKER = "/nodes/-/breaker/reset"  # too deep to collide with the page of a node


@router.get("/nodes")
def nodes_page(
    request: Request,
    use_cases: InjectedUseCases,
    q: JobSearchParam = "",
    cursor: CursorParam = None,
) -> Response:
    workers = serialize_nodes(use_cases.nodes, use_cases.nodes.nodes(ask_ray=False))
    machines = {node["name"]: node for node in workers}.values()
    q = q.strip()
    matching = [node for node in machines if not q or nodes.matches_search(node, q)]
    on_page, next_cursor = paginate(sorted(matching, key=nodes.rate_urgency), PAGE_SIZE, cursor)
    return render_page(
        request,
        "nodes/list.html",
        rows=[nodes.build_node_row(node) for node in on_page],
        job_names=use_cases.queries.job_names({job for node in on_page for job in node["jobs"]}),
        total=len(machines),
        names=[node["name"] for node in matching],
        hottest=nodes.find_hottest_gpu(workers),
        urgent=sum(node["needs_action"] for node in machines),
        counts=Counter(map(nodes.rate_urgency, matching)),
        capacity=nodes.summarize_capacity(workers),
        raised=serialize_alarms(use_cases.nodes),
        cluster_problem=use_cases.health.cluster_problem(),
        q=q,
        cursor=cursor,
        following=next_cursor,
    )


@router.get("/nodes/{name}")
def node_page(request: Request, use_cases: InjectedUseCases, name: NodeRefParam) -> Response:
    node = _read_node(use_cases, name)
    since = use_cases.clock.now() - DAY
    history = use_cases.nodes.gpu_history(node["name"])
    return render_page(
        request,
        "nodes/node.html",
        row=nodes.build_node_row(node),
        job_names=use_cases.queries.job_names(node["jobs"]),
        figure=build_node_chart([sample for sample in history if sample.at >= since]),
        actions=nodes.list_node_actions(node),
        cluster_problem=use_cases.health.cluster_problem(),
    )


@router.get("/nodes/{name}/{action}")
def confirm_node_action(
    request: Request,
    use_cases: InjectedUseCases,
    name: NodeRefParam,
    action: Literal[NodeActionName, "act"],
) -> Response:
    """Ask the user to confirm an action. "act" offers all actions that suit the node."""
    node = _read_node(use_cases, name)
    actions = nodes.list_node_actions(node) if action == "act" else [action]
    return _render_confirmation(request, node, actions, form={})


@router.post("/nodes/{name}/{action}")
def act_on_node(
    request: Request,
    use_cases: InjectedUseCases,
    name: NodeRefParam,
    action: NodeActionName,
    form: CheckedForm,
) -> Response:
    try:
        service, reason = _read_service_and_reason(use_cases, form)
        match action:
            case "cordon" | "drain":
                view = service.cordon(
                    name,
                    reason,
                    DesiredNodeState.DRAINING if action == "drain" else DesiredNodeState.CORDONED,
                )
            case "uncordon":
                view = service.uncordon(name, reason, force="force" in form)
            case "check":
                view = service.check(name, reason)
            case "clear":
                view = service.clear(name, reason)
    # Show the form again, with the reason for the refusal.
    except RefusedError as refused:
        return _render_confirmation(request, _read_node(use_cases, name), [action], form, refused)
    return redirect(nodes.node_page_path(view.record.name, view.record.seen.id))


@router.get(BREAKER)
def confirm_breaker_reset(request: Request) -> Response:
    return render_page(request, "nodes/breaker.html", form={}, refused=None)


@router.post(BREAKER)
def reset_breaker(request: Request, use_cases: InjectedUseCases, form: CheckedForm) -> Response:
    try:
        service, reason = _read_service_and_reason(use_cases, form)
        service.reset_breaker(reason)
    except RefusedError as refused:
        return render_page(request, "nodes/breaker.html", 422, form=form, refused=refused)
    return redirect("/nodes")


def _read_node(use_cases: UseCases, ref: str) -> schemas.Node:
    return serialize_node(use_cases.nodes, use_cases.nodes.node(ref, ask_ray=False))


def _read_service_and_reason(use_cases: UseCases, form: CheckedForm) -> tuple[NodeService, str]:
    """Return the node service and the form's reason.

    Raises RefusedError if the reason breaks the limits of the REST API.
    """
    try:
        node_request = validate_form(NodeRequest, {"reason": form.get("reason", "")})
    except InvalidSpecError as error:
        first = error.problems[0]
        raise RefusedError("invalid_input", first.message, first.field) from error
    return node_request.node_service_for(use_cases), node_request.reason


def _render_confirmation(
    request: Request,
    node: schemas.Node,
    actions: Sequence[str],
    form: CheckedForm,
    refused: RefusedError | None = None,
) -> Response:
    """Render the form that confirms ``actions``, with the error of a refused try if any."""
    if refused is None:
        status = 200
    elif refused.field:  # the user's input in that field is invalid
        status = 422
    else:  # the node's state forbids the action
        status = 409
    return render_page(
        request,
        "nodes/confirm.html",
        status,
        node=node,
        path=nodes.node_page_path(node["name"], node["id"]),
        actions=actions,
        form=form,
        refused=refused,
    )
