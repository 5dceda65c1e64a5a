"""Code bundles: zip files identified by their sha256."""

import pathlib
import tempfile
from typing import Annotated

from fastapi import APIRouter, Path, Request, Response
from fastapi.concurrency import run_in_threadpool
from pydantic import BaseModel

from api.http import threads
from api.http.body import CODE_LIMIT, set_limit
from api.http.errors import HttpError, error_responses
from api.rest.dependencies import InjectedUseCases
from api.rest.openapi import BINARY_CONTENT
from api.rest.submissions import LIMITS, store_code
from orchestrator.storage.bundles import BadBundleError, check_bundle

router = APIRouter(prefix="/bundles", tags=["bundles"])
Sha256Param = Annotated[
    str,
    Path(pattern=r"^[0-9a-f]{64}$", description="sha256 of the zip file, 64 lowercase hex digits."),
]


class StoredBundle(BaseModel):
    """The value for `bundle` in a job spec."""

    bundle: str


@router.put(
    "/{sha256}",
    summary="Upload a code bundle",
    responses=error_responses(413, 422),
    description=(
        "Upload your training code as a zip file, then submit a job with its sha256 as `bundle`. "
        f"The zip may contain only regular files with relative paths. Limits: {LIMITS}. "
        "Idempotent."
    ),
    openapi_extra={
        "requestBody": {
            "required": True,
            "content": {"application/octet-stream": BINARY_CONTENT},
        }
    },
)
async def upload_bundle(
    use_cases: InjectedUseCases, request: Request, sha256: Sha256Param
) -> StoredBundle:
    set_limit(request, CODE_LIMIT)
    with tempfile.NamedTemporaryFile(prefix="keepstep-bundle-") as file:
        async for chunk in request.stream():
            await run_in_threadpool(file.write, chunk)
        await run_in_threadpool(file.flush)
        code = await run_in_threadpool(check_bundle, pathlib.Path(file.name))
        if code.sha256 != sha256:
            raise BadBundleError(
                f"the uploaded data has sha256 {code.sha256}, not {sha256}; upload the bundle again"
            )
        await store_code(use_cases, code)
    return StoredBundle(bundle=sha256)


@router.head(
    "/{sha256}", summary="Check whether a bundle exists", responses=error_responses(404, 422)
)
async def check_bundle_exists(use_cases: InjectedUseCases, sha256: Sha256Param) -> Response:
    """Returns 200 if the bundle exists and you may use it, else 404.

    KeepStep then keeps it long enough for you to submit a job.
    """
    if not await threads.BUNDLES.run_with_timeout(
        lambda: use_cases.ownership.may_use(sha256) and use_cases.bundles.renew(sha256)
    ):
        raise HttpError(
            404, "bundle_not_found", f"bundle {sha256} does not exist; upload it with PUT"
        )
    return Response()
