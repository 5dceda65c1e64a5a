"""The examples on /docs. Tests run all of them."""

from __future__ import annotations

from typing import Any

SETUP = """\
API=http://127.0.0.1:8765/api/v1
AUTH="Authorization: Bearer $(cat ~/.local/state/keepstep/token)"
cd examples/char_lm && zip -r code.zip ."""

THREE_CALLS = """\
curl -H "$AUTH" -F spec=@job.yaml -F code=@code.zip "$API/jobs"
curl -H "$AUTH" -N "$API/jobs/char-lm/logs?follow=true"
curl -H "$AUTH" -fOJ "$API/jobs/char-lm/files/download?path=outputs/model"
"""

# By the name of the body's model. /docs would otherwise make up a value for every field.
BODIES: dict[str, dict[str, Any]] = {
    "JobSpec": {
        "name": "hello",
        "framework": "plain",
        "command": ["python", "-c", "print('hello')"],
    },
    "ChangeRequest": {"set": {"priority": 70}},
    "CancelRequest": {"grace_s": 30},
    "RetryRequest": {"step": "latest", "set": {"env.LR": "1e-4"}},
    "InvitationRequest": {"expires_in_s": 3600},
    "DrillRequest": {"fault": "kill", "rank": 0},
    "ExecRequest": {"rank": 0, "command": ["cat"]},
    "InputRequest": {"data": "aGVsbG8K", "close": True},
    "NodeRequest": {"reason": "maintenance"},
    "DrainRequest": {"reason": "driver update", "deadline_s": 600},
    "UncordonRequest": {"reason": "repaired"},
    "CheckRequest": {"reason": "repaired", "clear": True},
    "ProjectRequest": {"quota": 8, "limit": 16},
    "TargetRequest": {
        "name": "on-call",
        "project": "default",
        "url": "https://hooks.example/keepstep",
    },
    "UserRequest": {"name": "ann", "role": "submitter"},
    "UserChange": {"role": "operator"},
    "TokenRequest": {"name": "laptop", "user": "ann", "days": 90},
}
