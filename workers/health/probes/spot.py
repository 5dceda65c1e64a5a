"""Watches a cloud's metadata service for the notice that it takes this machine away.

For a spot machine, AWS gives 2 minutes, and Google and Azure 30 s. Those two also announce when
they stop a machine for maintenance.
"""

import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import NamedTuple

import httpx

from keepstep.system.accelerators.vendors import detect_vendor
from workers.contract.health import CloudNotice

_log = logging.getLogger(__name__)
POLL_S = 1.0
# Google's notices name no time.
GOOGLE_S = 30.0
GOOGLE_MAINTENANCE_S = 60.0
GOOGLE_GPU_MAINTENANCE_S = 3600.0
AZURE_STOPS = ("Preempt", "Terminate", "Reboot", "Redeploy")  # "Freeze" only pauses the machine
AZURE_AHEAD_S = 3600.0  # it announces some events days ahead, and the node can work until then
FIRMWARE = Path("/sys/class/dmi/id")
AZURE_TAG = "7783-7084-3265-9085-8269-3286-77"  # tells Azure from other machines with Hyper-V


class SpotTermination(NamedTuple):
    """What the cloud is going to do to this machine, and when."""

    message: str
    at: float  # Unix seconds


def _poll_aws(http: httpx.Client) -> SpotTermination | None:
    token = (
        http.put("/latest/api/token", headers={"X-aws-ec2-metadata-token-ttl-seconds": "60"})
        .raise_for_status()
        .text
    )
    answer = http.get(
        "/latest/meta-data/spot/instance-action", headers={"X-aws-ec2-metadata-token": token}
    )
    if answer.status_code == httpx.codes.NOT_FOUND:
        return None
    notice = answer.raise_for_status().json()
    message = f"AWS will {notice['action']} this spot instance"
    return SpotTermination(message, datetime.fromisoformat(notice["time"]).timestamp())


def _poll_google(http: httpx.Client) -> SpotTermination | None:
    def get(key: str) -> str:
        path = f"/computeMetadata/v1/instance/{key}"
        return http.get(path, headers={"Metadata-Flavor": "Google"}).raise_for_status().text.strip()

    announced_at = time.time() - POLL_S  # the notice may have appeared just after our last poll
    if get("preempted") == "TRUE":
        return SpotTermination("Google Cloud is preempting this machine", announced_at + GOOGLE_S)
    if get("maintenance-event") != "TERMINATE_ON_HOST_MAINTENANCE":  # a live migration is harmless
        return None
    left_s = GOOGLE_GPU_MAINTENANCE_S if detect_vendor() else GOOGLE_MAINTENANCE_S
    return SpotTermination(
        "Google Cloud will stop this machine for maintenance", announced_at + left_s
    )


def _poll_azure(http: httpx.Client) -> SpotTermination | None:
    def get(path: str) -> httpx.Response:
        return http.get(f"/metadata/{path}", headers={"Metadata": "true"}).raise_for_status()

    listed = get("scheduledevents?api-version=2020-07-01").json()["Events"]
    events = [event for event in listed if event["EventType"] in AZURE_STOPS]
    if not events:
        return None
    # All machines of a scale set get each event.
    machine_name = get("instance/compute/name?api-version=2021-02-01&format=text").text.strip()
    start_texts = [event["NotBefore"] for event in events if machine_name in event["Resources"]]
    # An event without a time has already begun.
    times = [
        parsedate_to_datetime(text).timestamp() if text else time.time() for text in start_texts
    ]
    if not times or min(times) > time.time() + AZURE_AHEAD_S:
        return None
    return SpotTermination("Azure will stop this machine", min(times))


CLOUDS: dict[str, Callable[[httpx.Client], SpotTermination | None]] = {
    "aws": _poll_aws,
    "google": _poll_google,
    "azure": _poll_azure,
}


def detect_cloud(firmware: Path = FIRMWARE) -> str | None:
    """Return the cloud that this machine is in. Asking its firmware needs no network."""
    text = ""
    for name in ("sys_vendor", "bios_version", "product_name", "chassis_asset_tag"):
        with suppress(OSError):
            text += (firmware / name).read_text(errors="replace").lower()
    marks = {"aws": "amazon", "google": "google compute engine", "azure": AZURE_TAG}
    return next((cloud for cloud, mark in marks.items() if mark in text), None)


class CloudNoticeWatcher:
    """Polls the cloud's metadata service at ``url`` in a thread, until ``close``.

    ``cloud``: a key of CLOUDS, "auto" or "none".
    """

    def __init__(self, cloud: str, url: str) -> None:
        self._termination: SpotTermination | None = None
        self._closed = threading.Event()
        if cloud == "auto":
            cloud = detect_cloud() or "none"
        ask = CLOUDS.get(cloud)
        if ask:
            threading.Thread(target=self._watch, args=(ask, url), name="spot", daemon=True).start()

    def notice(self) -> CloudNotice | None:
        """Return the cloud's notice with the seconds that are left; None if there is none."""
        termination = self._termination
        if termination is None:
            return None
        return CloudNotice(termination.message, termination.at - time.time())

    def close(self) -> None:
        self._closed.set()

    def _watch(self, ask: Callable[[httpx.Client], SpotTermination | None], url: str) -> None:
        has_failed = False
        # Plain HTTP on a link-local address.
        with httpx.Client(base_url=url, timeout=5.0, trust_env=False, verify=False) as http:
            while not self._closed.is_set():
                try:
                    termination = ask(http)
                    has_failed = False
                    previous = self._termination
                    if termination and previous and previous.at < termination.at:
                        termination = previous  # a repeated notice must not move the deadline
                    self._termination = termination
                except (
                    httpx.HTTPError,
                    httpx.InvalidURL,
                    ValueError,
                    LookupError,
                    TypeError,
                ) as error:
                    # A known notice stays. We log only the first of several failures in a row.
                    if not has_failed:
                        _log.warning(
                            "the cloud's metadata service gave no usable answer, "
                            "so its notice may be missed: %r",
                            error,
                        )
                    has_failed = True
                self._closed.wait(POLL_S)
