"""The HTTP application: routes, errors, authentication, OpenAPI.

Creating it uses neither the database nor the cluster.
"""

from importlib.metadata import version

from fastapi import Depends, FastAPI

from api.http import errors
from api.http.body import BodyMiddleware
from api.http.headers import PathPrefixMiddleware, SecurityHeaders
from api.joining.gate import JoinGate
from api.pages import app as pages
from api.rest import openapi
from api.rest.dependencies import refuse_unknown_params
from api.rest.routes import (
    bundles,
    checkpoints,
    costs,
    files,
    history,
    jobs,
    live_inspection,
    logs,
    monitoring,
    nodes,
    projects,
    storage,
    targets,
    users,
)
from api.security.auth import AuthMiddleware
from api.security.credentials import CredentialVerifier
from api.security.single_sign_on import OidcCookieMiddleware, OidcProvider
from orchestrator.bootstrap import ControlPlane

PREFIX = "/api/v1"
ROUTERS = (
    monitoring.status_router,
    jobs.router,
    history.router,
    checkpoints.router,
    files.router,
    logs.router,
    costs.router,
    storage.router,
    live_inspection.router,
    nodes.router,
    bundles.router,
    projects.router,
    targets.router,
    users.router,
    users.links_router,
)
ABOUT = f"""\
KeepStep runs training jobs on a cluster and keeps them going when processes, GPUs and nodes fail.

### From submit to result

Name the server and your token, and pack the code. This is the example in KeepStep's repository,
with the defaults of `keepstep up`:

```
{openapi.SETUP}
```

Submit the job, follow its log until it has ended, and download its model as `model.tar`:

```
{openapi.THREE_CALLS}```

### All calls

- **Authentication:** send `Authorization: Bearer <token>` with every request except `/healthz` and
  `/readyz`. An admin gives you a token. The first admin's is in the file `token` in the server's
  state folder. If you are [signed in](login?next=/docs), calls from this page need no token.
- **Permissions:** you get 403 if your role does not allow a request, and 404 for a job of a project
  that you may not view.
- **Errors** are `application/problem+json`. `code` is stable, so programs can rely on it.
- **Lists** return `{{"items": [...], "next_cursor": null}}`. To get the next page, pass
  `next_cursor` as `cursor`.
- **Times** are ISO 8601 in UTC."""


def create_app(
    control: ControlPlane,
    token: str,
    *,
    provider: OidcProvider | None = None,
    join_gate: JoinGate | None = None,
) -> FastAPI:
    """Create the application.

    Every request needs ``token`` or a session, except health checks, the login and the API
    documentation.

    ``provider``: for single sign-on. ``join_gate``: decides which machines may join the cluster;
    None admits none.
    """
    app = FastAPI(
        title="KeepStep",
        version=version("keepstep"),
        description=ABOUT,
        openapi_url=None,
        generate_unique_id_function=lambda route: route.name,
    )
    app.state.control = control
    app.state.credentials = CredentialVerifier(token, control)
    app.state.provider = provider
    app.state.join_gate = join_gate
    app.include_router(monitoring.router)
    for router in ROUTERS:
        app.include_router(
            router,
            prefix=PREFIX,
            dependencies=[Depends(refuse_unknown_params)],
            responses=errors.error_responses(422),
        )
    openapi.install_docs(app)
    app.include_router(nodes.machine_router)
    pages.install_pages(app)
    if provider is not None:
        app.add_middleware(
            OidcCookieMiddleware, secret=token, name=f"{app.state.credentials.sessions.cookie}-sso"
        )
    app.add_middleware(BodyMiddleware)
    app.add_middleware(AuthMiddleware)  # middleware that is added later runs earlier
    app.add_middleware(SecurityHeaders)
    app.add_middleware(PathPrefixMiddleware)
    return app
