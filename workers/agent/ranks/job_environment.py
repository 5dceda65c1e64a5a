"""The secrets and variables of a job on one node. ``rank_environment`` has the rules."""

import os
from dataclasses import replace
from pathlib import Path

from keepstep.common.env_expansion import VariableExpansion
from keepstep.common.secrets import find_secrets
from keepstep.protocol.messages import StartRank
from keepstep.protocol.reasons import EventReason
from keepstep.system.accelerators.vendors import configures_interface, confine_variables
from workers.agent.node_context import NodeContext
from workers.agent.ranks.rank_environment import (
    expand_for_rank,
    in_place_environment,
    launcher_environment,
    node_environment,
    rank_environment,
)
from workers.contract.agent_messages import LaunchOrder
from workers.contract.secrets import Secrets
from workers.preparation.runtime import PreparedRuntime
from workers.preparation.working_dir import saved_folder, trust_repository

MAX_VARIABLE_NOTES = 5


class JobEnvironment:
    """Builds the variables of the launcher and of each rank, and masks the secrets in them."""

    def __init__(self, context: NodeContext, interface: str | None) -> None:
        self._context = context
        self._interface = interface
        self._node_variables = node_environment(os.environ)  # what the job's ``env`` builds on
        self._noted_texts: set[str] = set()
        self.secrets = Secrets()
        # The job's ``env``, as the launcher has it
        self.job_variables = VariableExpansion(context.spec.env, self._node_variables).values
        # What each rank got at its newest start, in addition to the launcher's variables
        self.rank_variables: dict[int, dict[str, str]] = {}

    @property
    def shared_variables(self) -> dict[str, str]:
        """The variables of the node and the job, which all ranks here have."""
        return self._node_variables | self.job_variables

    def use_secrets(self, secrets: Secrets) -> None:
        """Give these secrets to the ranks that start from now on. Earlier values stay masked."""
        spec = self._context.spec
        # A secret could be named CUDA_VISIBLE_DEVICES, and must not select another job's GPUs.
        confined = confine_variables(secrets.values, spec.resources.gpus_per_node, os.environ)
        self.secrets = Secrets(confined)
        # Also mask the values in the job's plain ``env`` that look like secrets.
        expanded = expand_for_rank(spec.env, self._node_variables, self.secrets.values).values
        exposed_values = [expanded[name] for name in find_secrets(expanded)]
        self._context.mask.add(self.secrets.values.values(), exposed_values)

    def prepare_launcher(self, runtime: PreparedRuntime, cwd: Path) -> dict[str, str]:
        """Expand the job's ``env`` for a new launcher, and return all its variables."""
        # References such as $PATH in ``env`` mean what a launcher would see without ``env``.
        without_job = self._build_launcher_variables({}, runtime, cwd)
        self._node_variables = runtime.variables_inside(without_job) | {"PWD": str(cwd)}
        self.job_variables = VariableExpansion(self._context.spec.env, self._node_variables).values
        variables = self._build_launcher_variables(self.job_variables, runtime, cwd)
        return variables if self._context.caller else variables | trust_repository(cwd, variables)

    def _build_launcher_variables(
        self, job_variables: dict[str, str], runtime: PreparedRuntime, cwd: Path
    ) -> dict[str, str]:
        """Return a launcher's whole environment, with ``job_variables`` as the job's ``env``."""
        context = self._context
        base = context.caller.variables if context.caller else os.environ
        # If an nccl.conf names the network interface, our NCCL_SOCKET_IFNAME must not override it.
        nccl_file_sets_interface = configures_interface(
            {**base, **job_variables}, cwd, in_container=bool(runtime.prefix)
        )
        spec = replace(context.spec, env=job_variables)
        if context.caller:
            return in_place_environment(
                os.environ, base, spec, context.mark, self._interface, nccl_file_sets_interface
            )
        return launcher_environment(
            os.environ,
            spec,
            context.mark,
            self._interface,
            str(context.tmp),
            runtime,
            nccl_file_sets_interface,
        )

    def prepare_rank(self, rank: int, order: LaunchOrder, staged: str | None) -> StartRank:
        """Record a rank's variables, and return the message that starts it with them.

        They are the ones that it gets in addition to the launcher's. ``staged`` names the
        checkpoint in shared memory that it restores, if any.
        """
        spec = replace(self._context.spec, env=self.job_variables)
        position, local_rank = divmod(rank, spec.resources.processes_per_node)
        shm = str(self._context.shm)
        saved = str(saved_folder(self._context.home / "work"))
        env = dict(self.secrets.values)
        env |= rank_environment(spec, position, local_rank, order, shm, saved, staged)
        # The job's ``env`` may refer to secrets or to the rank's variables, which the launcher
        # lacks.
        overrides = self._expand_overrides(rank, env)
        env |= overrides
        self.rank_variables[rank] = env
        secret_names = list(self.secrets.values)
        # These are plain variables that look like secrets.
        exposed_names = find_secrets(spec.env | overrides)
        return StartRank(
            rank,
            order.generation,
            env,
            secret_names,
            exposed_names,
            arguments=list(order.arguments),
            # With overrides, the rank needs a new interpreter. A fork of the launcher would have
            # imported its libraries with other values.
            cold=bool(overrides),
        )

    def _expand_overrides(self, rank: int, rank_variables: dict[str, str]) -> dict[str, str]:
        """Return the part of the job's ``env`` that differs between this rank and the launcher.

        It differs where it refers to a secret or to a variable of the rank. Tell the user about
        references that cannot be expanded, and about the slower start.
        """
        spec = self._context.spec
        expansion = expand_for_rank(spec.env, self._node_variables, rank_variables)
        overrides = {
            name: value
            for name, value in expansion.values.items()
            if value != self.job_variables[name]
        }
        for text in list(expansion.problems.values())[:MAX_VARIABLE_NOTES]:
            self._note_once(rank, EventReason.MISCONFIGURED, text)
        if overrides:
            text = (
                f"env.{min(overrides)} uses a secret or a variable of the rank, so each rank "
                "starts a new interpreter; to start faster, read that in your script instead"
            )
            self._note_once(rank, EventReason.COLD_START, text)
        # The job may choose only among its own GPUs.
        return confine_variables(overrides, spec.resources.gpus_per_node, os.environ)

    def _note_once(self, rank: int, reason: EventReason, text: str) -> None:
        """Add a note only for the first rank that it concerns."""
        if text not in self._noted_texts:
            self._noted_texts.add(text)
            self._context.notes.add(rank, reason, text)
