"""The text of the systemd units and of their environment files. No I/O."""

import re
import shlex
from collections.abc import Mapping, Sequence

from workers.system.inherited_variables import list_withheld, matches_any

SERVER = "keepstep-server"
NODE = "keepstep-node"
# Its arguments are `keepstep down`, which refuses while the server starts.
STOP_SCRIPT = 'test -z "$MAINPID" || until "$@"; do kill "$MAINPID" || exec "$@"; done'
# These describe one login, and are wrong once it has ended.
_SESSION_VARIABLES = re.compile(
    r"(SSH|SUDO|DBUS|XDG_SESSION|SYSTEMD)_.*|XDG_RUNTIME_DIR|DISPLAY|TERM|COLUMNS|LINES|PWD|OLDPWD|SHLVL|_"
    r"|INVOCATION_ID|JOURNAL_STREAM|NOTIFY_SOCKET|MAINPID"
)
# What a service needs beyond the variables that jobs inherit.
_SERVICE_VARIABLES = (
    *("KEEPSTEP_*", "RAY_*", "FORWARDED_ALLOW_IPS", "PG*", "*_PROXY", "*_proxy"),
    *("HOME", "USER", "LOGNAME", "XDG_*", "HF_HOME"),
    *("AWS_*", "AZURE_STORAGE_*", "AZURE_CLIENT_*", "AZURE_TENANT_ID", "FSSPEC_*", "GCSFS_*"),
    *("GOOGLE_APPLICATION_CREDENTIALS", "GOOGLE_CLOUD_PROJECT", "CLOUDSDK_CONFIG"),
)

_UNIT = """\
# KeepStep's option --service overwrites this file. For your own changes, \
run `systemctl edit {name}`.
[Unit]
Description={description}
# Jobs train in this unit, so no other unit may stop it: no Requires=, BindsTo= or PartOf=.
Wants=network-online.target
# At a shutdown, these stay until the jobs have saved their state.
After=network-online.target nss-lookup.target remote-fs.target autofs.service nfs-server.service \
postgresql.service
After={after}
StartLimitIntervalSec=0

[Service]
# With Type=notify, the boot would wait for the other machines.
Type=exec
NotifyAccess=main
SyslogIdentifier={name}
EnvironmentFile={environment_file}
# Creates the devices of NVIDIA GPUs that nothing has used since the boot.
ExecStartPre=+-/bin/sh -c "nvidia-modprobe -u -c=0 2>/dev/null"
ExecStart={start}
{lifecycle}
RestartSec=2
# KeepStep waits while jobs save, and gives up by itself if they make no progress.
TimeoutStopSec=infinity
# If the kernel kills one process for its memory, the others go on.
OOMPolicy=continue
LimitMEMLOCK=infinity
LimitNOFILE=1048576
TasksMax=infinity

# Root gives each project its own user. Training needs devices, the kernel log, \
and perhaps data in /home.
# /tmp and /dev/shm are not private, so that a restarted service finds what its jobs have left.
CapabilityBoundingSet=~CAP_SYS_BOOT CAP_SYS_TIME CAP_MAC_ADMIN CAP_MAC_OVERRIDE
LockPersonality=yes
NoNewPrivileges=yes
ProtectHostname=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
ProtectSystem=full
RestrictSUIDSGID=yes
SystemCallArchitectures=native
SystemCallFilter=~@reboot @swap

[Install]
WantedBy=multi-user.target
"""

_SERVER_LIFECYCLE = """\
# Cluster and jobs outlive a crash of the server. ExecStop runs then too, but without MAINPID.
KillMode=process
ExecStop={stop}
# After `keepstep down`, the server exits with 0 and stays down.
Restart=on-failure
RestartForceExitStatus=SIGHUP SIGPIPE
RestrictRealtime=yes"""

_NODE_LIFECYCLE = """\
# Only the main process gets SIGTERM. It drains the node.
KillMode=mixed
Restart=always"""


def environment_path(name: str) -> str:
    return f"/etc/keepstep/{name}.env"


def render_server(program: Sequence[str], options: Sequence[str], mounts: Sequence[str]) -> str:
    """Return the unit for `keepstep up`.

    ``program``: the command that runs `keepstep`. ``mounts``: units that must outlast it.
    """
    stop = _quote_command(["/bin/sh", "-c", STOP_SCRIPT, "sh", *program, "down"])
    lifecycle = _SERVER_LIFECYCLE.format(stop=stop)
    return _render(SERVER, "KeepStep server", [*program, "up", *options], lifecycle, mounts)


def render_node(program: Sequence[str], mounts: Sequence[str]) -> str:
    """Return the unit for `keepstep join`.

    It continues the membership in the state folder, so it needs no token.
    """
    return _render(NODE, "KeepStep node", [*program, "join"], _NODE_LIFECYCLE, mounts)


def _render(
    name: str, description: str, command: Sequence[str], lifecycle: str, mounts: Sequence[str]
) -> str:
    """Return the text of a unit that runs ``command``.

    ``lifecycle`` has further lines for the unit. It starts after ``mounts``, and after NVIDIA's
    fabric manager, which GPUs with NVSwitch need.
    """
    return _UNIT.format(
        name=name,
        description=description,
        after=" ".join(["nvidia-fabricmanager.service", *mounts]),
        environment_file=environment_path(name),
        start=_quote_command(command),
        lifecycle=lifecycle,
    )


def _quote_command(words: Sequence[str]) -> str:
    """Quote a command for a unit file, where % and $ would start an expansion."""
    return " ".join(
        _quote(word).replace("\n", r"\n").replace("%", "%%").replace("$", "$$") for word in words
    )


def _quote(text: str) -> str:
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def list_unneeded(variables: Mapping[str, str]) -> list[str]:
    """Return the names of the variables that neither a service nor its jobs need."""
    return [
        name
        for name in list_withheld(variables)
        if not matches_any(name, _SERVICE_VARIABLES) and not _SESSION_VARIABLES.fullmatch(name)
    ]


def render_environment(variables: Mapping[str, str]) -> str:
    """Return the text of a systemd EnvironmentFile with ``variables``.

    It leaves out variables that describe the current login session, such as SSH_AUTH_SOCK, because
    they are wrong once that ends. It also leaves out names that systemd refuses, such as those of
    exported shell functions.
    """
    names = [
        name
        for name in variables
        if name.isascii() and name.isidentifier() and not _SESSION_VARIABLES.fullmatch(name)
    ]
    return "".join(f"{name}={_quote(variables[name])}\n" for name in sorted(names))


def parse_environment(text: str) -> dict[str, str]:
    """Return the variables of an EnvironmentFile. Raises ValueError."""
    return dict(word.split("=", 1) for word in shlex.split(text, comments=True))
