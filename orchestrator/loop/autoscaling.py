"""Passes the demand of waiting jobs on to the cluster's autoscaler, without making the control loop wait."""

from __future__ import annotations

import logging
from concurrent.futures import Future

from orchestrator.core.scheduling.demand import Demand
from orchestrator.errors import Unavailable
from orchestrator.loop.executor import Submit
from orchestrator.ports import Nodes

_log = logging.getLogger(__name__)
EVERY_S = 5.0  # between two requests; the autoscaler looks this often
REPEAT_S = 60.0  # a restarted Ray has forgotten the request


class Autoscaling:
    """Passes the demand of waiting jobs on to the autoscaler, without blocking the loop."""

    def __init__(self, nodes: Nodes, submit: Submit) -> None:
        self._nodes, self._submit = nodes, submit
        self._known: Demand | None = None  # None: an earlier server may have left a request
        self._asked_at = 0.0
        self._call: Future[bool] | None = None

    def ask_for(self, demand: Demand, now: float) -> None:
        waited_s = abs(now - self._asked_at)
        is_due = waited_s >= EVERY_S and (demand != self._known or (bool(demand) and waited_s >= REPEAT_S))
        if is_due and (self._call is None or self._call.done()):
            self._asked_at, self._call = now, self._submit(lambda: self._send(demand))

    def _send(self, demand: Demand) -> bool:
        self._known = None
        try:
            self._nodes.ask_for(demand)
        except Exception as error:
            _log.warning("the autoscaler did not get the demand; trying again: %s", error, exc_info=not isinstance(error, Unavailable))
            return False
        self._known = demand
        return True
