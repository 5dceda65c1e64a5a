"""The permission that each request needs, and the name under which the audit log records it.

Invariant: a request that this table lacks needs an admin. ``JobQueries.job`` then checks the same
permission for each job's project.
"""

import re
from typing import NamedTuple

from starlette.routing import compile_path

from orchestrator.accounts.model import Permission

VIEW, STOP, RUN, MONITOR, OPERATE, ADMINISTER = Permission
API = "/api/v1"
# Method and path -> permission and action. The first match counts. No action: the request changes
# nothing, or only continues a change. A path without the API's prefix stands for both the API and
# the pages. The page that asks for confirmation needs the same as its POST.
TABLE: dict[str, tuple[Permission, str]] = {
    "POST /jobs": (RUN, "JobSubmit"),
    "POST /jobs/plan": (RUN, ""),
    "POST /jobs/cancel": (STOP, "JobCancel"),
    "DELETE /jobs": (RUN, "JobDelete"),
    "POST /jobs/{ref}": (RUN, "JobSet"),
    "POST /jobs/{ref}/limit": (RUN, "JobSet"),
    "POST /submit": (RUN, "JobSubmit"),
    "POST /jobs/{ref}/retry": (RUN, "JobRetry"),
    "POST /jobs/{ref}/cancel": (STOP, "JobCancel"),
    "POST /jobs/{ref}/suspend": (STOP, "JobSuspend"),
    "POST /jobs/{ref}/resume": (STOP, "JobResume"),
    "DELETE /jobs/{ref}": (RUN, "JobDelete"),
    "POST /jobs/{ref}/delete": (RUN, "JobDelete"),
    "POST /jobs/{ref}/drills": (RUN, "JobDrill"),
    "POST /jobs/{ref}/drill": (RUN, "JobDrill"),
    # Without this entry, the tab would count as the POST's confirmation page, and need RUN.
    "GET /jobs/{ref}/checkpoints": (VIEW, ""),
    "POST /jobs/{ref}/checkpoints": (RUN, "CheckpointSave"),
    "DELETE /jobs/{ref}/checkpoints": (RUN, "CheckpointDelete"),
    "POST /jobs/{ref}/delete-checkpoints": (RUN, "CheckpointDelete"),
    "POST /jobs/{ref}/save": (RUN, "CheckpointSave"),
    "POST /jobs/{ref}/checkpoints/{step}/verify": (RUN, "CheckpointVerify"),
    "POST /jobs/{ref}/checkpoints/{step}/pin": (RUN, "CheckpointPin"),
    "POST /jobs/{ref}/checkpoints/{step}/unpin": (RUN, "CheckpointUnpin"),
    "POST /jobs/{ref}/execs": (RUN, "JobExec"),
    "POST /jobs/{ref}/execs/{id}": (RUN, ""),
    "GET /jobs/{ref}/execs/{id}": (RUN, ""),
    "PUT /bundles/{target}": (RUN, "BundleUpload"),
    "HEAD /bundles/{target}": (RUN, ""),
    **{
        f"POST /nodes/{{target}}/{verb}": (OPERATE, f"Node{verb.title()}")
        for verb in ("cordon", "drain", "uncordon", "check", "clear")
    },
    "GET /nodes/{target}/act": (OPERATE, ""),
    "POST /cluster/reset-breaker": (OPERATE, "BreakerReset"),
    "POST /nodes/-/breaker/reset": (OPERATE, "BreakerReset"),
    "GET /targets": (RUN, ""),
    "POST /targets": (RUN, "TargetAdd"),
    "POST /targets/{target}/test": (RUN, "TargetTest"),
    "DELETE /targets/{target}": (RUN, "TargetRemove"),
    "POST /join-tokens": (ADMINISTER, "JoinTokenAdd"),
    "POST /users": (ADMINISTER, "UserAdd"),
    "POST /users/{target}": (ADMINISTER, "UserSet"),
    "DELETE /users/{target}": (ADMINISTER, "UserRemove"),
    "POST /projects/{target}": (ADMINISTER, "ProjectSet"),
    "DELETE /projects/{target}": (ADMINISTER, "ProjectRemove"),
    "POST /tokens": (VIEW, "TokenAdd"),
    "DELETE /tokens/{target}": (VIEW, "TokenRevoke"),
    "POST /login-links": (VIEW, "LoginLink"),
    "POST /logout": (VIEW, "Logout"),
    "GET /metrics": (MONITOR, ""),
    **{f"GET /{path}": (ADMINISTER, "") for path in ("users", "audit", "audit/export")},
    **{f"GET /{path}": (VIEW, "") for path in ("", "me", "tokens", "usage", "cluster", "status")},
    "GET /storage": (VIEW, ""),
    "GET /curves": (VIEW, ""),
    **{
        f"GET /{name}{below}": (VIEW, "")
        for name in ("jobs", "nodes", "projects")
        for below in ("", "/{rest:path}")
    },
}
CONFIRMATIONS = re.compile(r"/submit|/(jobs|nodes)/[^/]+/")
_COMPILED = [
    (key.partition(" ")[0], compile_path(key.partition(" ")[2])[0], rule)
    for key, rule in TABLE.items()
]


class AccessRule(NamedTuple):
    """The permission that a request needs, and how the audit log records it."""

    permission: Permission
    action: str = ""  # empty if the request is not audited
    target: str = ""  # the job, node or other thing that its path names
    is_listed: bool = True  # False if ``TABLE`` has no entry for it


def find_access_rule(method: str, path: str) -> AccessRule:
    """Return what a request needs.

    The first matching entry of ``TABLE`` counts. Paths are matched with the router's own patterns,
    so that both agree. Without an entry, the request needs an admin.
    """
    is_page = not path.startswith(f"{API}/")
    unprefixed_path = path if is_page else path.removeprefix(API)
    may_be_confirmation = is_page and method == "GET" and CONFIRMATIONS.match(unprefixed_path)
    for rule_method, pattern, (permission, action) in _COMPILED:
        # A GET of an action's path shows a page that asks for confirmation. It needs the permission
        # of that action's POST, but changes nothing, so it is not audited.
        is_confirmation = may_be_confirmation and rule_method == "POST"
        is_head_of_get = method == "HEAD" and rule_method == "GET"
        if not (rule_method == method or is_confirmation or is_head_of_get):
            continue
        match = pattern.match(unprefixed_path)
        if match:
            path_params = match.groupdict()
            target = path_params.get("target") or path_params.get("ref", "")
            return AccessRule(permission, "" if is_confirmation else action, target)
    return AccessRule(ADMINISTER, is_listed=False)
