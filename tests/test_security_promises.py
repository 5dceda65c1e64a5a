"""Each promise of SECURITY.md has tests, and CI runs them."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
# The bold words of a promise -> its tests, below tests/.
PROMISES = {
    "The server, from people without rights": [
        "api/security/test_auth.py::test_no_route_answers_without_the_token",
        "api/http/test_limits.py::test_a_body_is_not_awaited_without_a_token",
        "api/pages/test_login.py::test_links_and_sessions_expire",
        "api/pages/test_login.py::test_another_server_accepts_the_session_but_not_the_used_link",
        "api/security/test_single_sign_on.py::test_a_refused_sign_in_shows_and_audits_its_reason",
        "api/security/test_ending_rights.py::test_a_removed_user_loses_all_tokens",
        "api/security/test_ending_rights.py::test_a_request_is_refused_if_its_user_loses_the_right_while_sending_the_body",
        "api/security/test_users.py::test_a_token_ends_with_its_sessions_and_links",
        "api/pages/test_login.py::test_every_page_needs_a_session_and_every_form_its_csrf_value",
        "api/pages/test_login.py::test_a_session_permits_changes_only_from_our_own_pages",
        "api/pages/test_login.py::test_no_other_site_may_frame_or_read_an_answer",
        "orchestrator/jobs/loop/test_operator_suspension.py::test_only_an_operator_resumes",
        "orchestrator/jobs/loop/test_operator_suspension.py::test_an_owner_cannot_evade_the_suspension_by_cancel_and_retry",
    ],
    "A project, from other projects": [
        "api/security/test_matrix.py::test_each_route_gives_each_role_exactly_its_access",
        "api/security/test_projects_apart.py::test_knowing_the_hash_of_a_bundle_is_not_enough",
        "api/security/test_projects_apart.py::test_knowing_the_path_of_another_projects_upload_is_not_enough",
        "api/security/test_users.py::test_a_token_is_stored_hashed_with_its_last_use",
        "api/security/test_references.py::test_a_name_in_a_spec_means_a_job_of_its_project",
        "api/security/test_references.py::test_a_name_that_several_visible_projects_have_is_refused",
        "api/security/test_references.py::test_a_path_into_a_job_keeps_it_from_deletion_and_expiry",
        "api/security/test_references.py::test_a_needed_checkpoint_stays_pinned_and_is_not_pruned",
        "api/security/test_references.py::test_the_drill_spares_a_pinned_or_needed_checkpoint",
        "api/security/test_references.py::test_a_refusal_hides_jobs_of_other_projects",
    ],
    "Root and the tokens, from jobs": [
        "api/security/test_project_users.py::test_jobs_of_admins_stop_running_as_root_once_a_non_admin_exists",
        "cluster/security/test_isolation.py::test_a_submitters_job_never_runs_as_root",
        "cluster/security/test_isolation.py::test_a_job_never_runs_as_another_user_than_its_projects",
        "api/security/test_project_users.py::test_the_code_of_a_removed_user_gets_a_uid_whoever_runs_it_and_wherever",
        "api/security/test_project_users.py::test_a_retry_takes_no_code_from_the_user_of_another_project",
        "workers/preparation/test_planted_parent.py::test_a_stranger_cannot_choose_the_image",
        "workers/preparation/test_images.py::test_the_owner_of_an_input_cannot_mount_code_into_the_image",
        "workers/system/test_unix_users.py::test_children_of_a_switched_process_cannot_reach_the_terminal_of_root",
        "cluster/security/test_isolation.py::test_a_job_recovers_as_its_user_and_a_hostile_one_gets_nothing",
        "workers/system/test_unix_users.py::test_a_switched_process_cannot_read_its_own_memory_through_proc",
        "workers/system/test_unix_users.py::test_children_of_a_switched_process_inherit_no_file_of_root",
        "api/security/test_job_rights.py::test_a_link_into_the_jobs_own_mounts_leads_to_no_other_files",
        "workers/agent/test_isolate.py::test_logins_never_come_from_a_planted_home",
        "workers/agent/test_isolate.py::test_a_job_that_could_swap_the_folders_of_others_is_refused",
        "orchestrator/cluster/processes/test_ray_tls.py::test_only_a_holder_of_the_token_receives_it",
        "workers/agent/test_isolate.py::test_an_agent_keeps_no_certificate_with_which_its_job_could_accept_rays_calls",
        "workers/agent/test_isolate.py::test_a_job_that_could_intercept_rays_token_is_refused",
        "api/joining/test_join.py::test_the_token_goes_only_to_the_pinned_server",
        "api/joining/test_join.py::test_a_join_token_only_joins_and_ends_with_its_admin",
        "api/joining/test_join.py::test_a_wrong_or_expired_token_is_refused_and_recorded",
        "api/server/test_port.py::test_the_port_is_closed_to_jobs_until_their_cluster_ends",
        "api/cli/test_open_folders.py::test_a_state_folder_is_made_private_and_so_is_an_empty_one",
        "api/cli/test_open_folders.py::test_what_a_server_had_in_an_open_storage_is_closed_when_it_starts",
        "workers/preparation/test_cache.py::test_a_cache_that_another_user_has_planted_is_neither_used_nor_cleaned",
    ],
    "Secrets": [
        "api/rest/routes/test_secrets.py::test_a_job_shows_the_names_only",
        "api/security/test_project_defaults.py::test_a_secret_is_stored_encrypted_and_never_shown",
        "orchestrator/jobs/loop/test_project_secrets.py::test_no_secret_follows_a_retry_into_another_project",
        "workers/logs/test_secret_masking.py::test_a_rank_gets_its_secrets_and_leaks_none",
        "workers/metrics/test_history.py::test_names_are_masked_and_limited",
        "workers/agent/ranks/test_execs.py::test_a_terminal_shows_keys_at_once_but_no_secret",
    ],
    "The server and the nodes, from what a job writes": [
        "api/security/test_job_rights.py::test_a_link_into_the_jobs_own_mounts_leads_to_no_other_files",
        "api/security/test_job_rights.py::test_a_hard_link_gives_no_rights",
        "api/security/test_job_rights.py::test_a_foreign_folder_does_not_become_the_jobs_by_its_name",
        "api/security/test_job_rights.py::test_only_an_admin_chooses_a_root_of_storage",
        "api/security/test_projects_apart.py::test_a_link_cannot_hide_a_foreign_jobs_id_in_the_storage",
        "api/security/test_hostile_folders.py::test_a_tampered_checkpoint_is_refused_and_exposes_no_outside_file",
        "workers/storage/test_confinement.py::test_a_mount_is_neither_read_nor_written_nor_emptied",
        "api/rest/routes/test_bundles.py::test_bad_archives_are_refused_and_leave_nothing",
        "api/rest/routes/test_bundles.py::test_a_zip_bomb_is_refused_even_if_it_lies_about_its_size",
        "api/rest/test_submissions.py::test_hostile_archives_are_refused",
        "orchestrator/jobs/loop/test_hostile_reports.py::test_a_job_that_lies_pays_and_can_be_cancelled_and_deleted",
        "orchestrator/jobs/loop/test_hostile_reports.py::test_a_job_that_lies_stops_at_its_cost_limit",
        "orchestrator/jobs/loop/test_hostile_reports.py::test_a_job_cannot_forge_events_or_audit_entries",
        "orchestrator/jobs/loop/test_hostile_reports.py::test_a_flood_of_events_is_stopped",
        "orchestrator/jobs/loop/test_hostile_reports.py::test_a_notification_quotes_little_of_a_job_and_says_so",
        "workers/agent/ranks/test_hostile_ranks.py::test_a_rank_gives_only_its_own_reasons_and_short_texts",
        "orchestrator/nodes/test_suspects.py::test_suspicion_cordons_at_most_a_quarter_of_the_nodes",
        "workers/coordinator/test_refusing_storage.py::test_an_unwritable_storage_is_the_jobs_error",
        "workers/agent/ranks/test_gpu_confinement.py::test_env_cannot_widen_a_jobs_gpus",
        "workers/agent/ranks/test_gpu_confinement.py::test_secrets_cannot_widen_a_jobs_gpus",
    ],
    "A job, from strangers": [
        "workers/agent/ranks/test_untrusted_peers.py::test_only_the_machines_of_the_job_may_connect",
        "workers/agent/ranks/test_untrusted_peers.py::test_another_user_cannot_join_through_the_store_that_waits_for_the_next_generation",
        "workers/agent/ranks/test_untrusted_peers.py::test_another_user_at_the_port_of_gloo_is_cut_off_before_the_script_gets_its_group",
        "workers/replication/test_sources.py::test_both_ends_must_know_the_token",
        "workers/replication/test_sources.py::test_an_eavesdropper_learns_no_token_and_cannot_replay_a_caller",
        "cluster/security/test_isolation.py::test_only_its_project_reaches_a_job_and_only_its_own_ports",
        "workers/agent/ranks/test_port_forwarding.py::test_a_stranger_that_takes_the_port_after_the_check_gets_no_data",
        "workers/agent/ranks/test_execs.py::test_nothing_outlives_a_command_its_client_or_the_job",
        "keepstep/integrations/test_attributes.py::test_a_checkpoint_cannot_build_an_object_that_runs_a_command",
        "keepstep/integrations/test_foreign_state.py::test_an_imported_checkpoint_copies_no_file",
        "keepstep/integrations/test_foreign_state.py::test_a_pickle_in_an_imported_checkpoint_stays_bytes",
        "keepstep/integrations/test_foreign_state.py::test_an_imported_array_cannot_declare_its_bytes_to_be_objects",
        "workers/coordinator/test_checkpoint_listing.py::test_another_project_cannot_offer_a_later_step_than_the_chosen_one",
        "workers/agent/ranks/test_rank_environment.py::test_the_state_of_another_project_counts_as_imported",
    ],
    "A run of `keepstep launch`, from other users of its machines": [
        "api/cli/launch/test_runs.py::test_the_folder_of_the_runs_is_private_and_hidden_from_git",
        "api/cli/launch/test_configuration.py::test_no_value_is_stored",
        "api/cli/launch/test_configuration.py::test_not_even_the_hash_of_a_password_is_stored",
        "api/cli/test_launched_runs.py::test_runs_of_another_user_in_a_public_folder_are_ignored",
        "api/cli/test_launched_runs.py::test_the_token_of_another_machine_goes_only_to_its_certificate",
    ],
    "You, from a job or a repository": [
        "api/cli/test_terminal.py::test_no_command_lets_a_job_control_the_terminal",
        "api/pages/test_job.py::test_hostile_text_stays_text",
        "api/cli/test_files.py::test_a_download_follows_no_planted_link",
        "api/cli/test_files.py::test_a_download_stays_in_a_folder_that_is_swapped_for_a_link",
        "api/cli/test_export.py::test_a_tar_is_not_written_through_planted_links",
        "keepstep/client/test_bundle.py::test_a_link_that_leaves_the_folder_needs_consent",
    ],
}


def test_each_promise_names_a_test() -> None:
    section = (ROOT / "SECURITY.md").read_text().partition("## What KeepStep protects")[2].partition("\n## ")[0]
    section = re.sub(r"\[(.+?)\]\(.+?\)", r"\1", section)  # the text of links
    promises = {" ".join(bold.split()).rstrip(".") for bold in re.findall(r"(?ms)^- \*\*(.+?)\*\*", section)}
    assert promises == {promise for promise, tests in PROMISES.items() if tests}


@pytest.mark.slow
def test_ci_runs_each_named_test() -> None:
    named = {f"tests/{test}" for tests in PROMISES.values() for test in tests}
    files = sorted({test.partition("::")[0] for test in named})
    command = [sys.executable, "-m", "pytest", "--collect-only", "--verbosity=-1", "-m", "not (exhaustive or soak)", *files]
    collected = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    assert named - {line.partition("[")[0] for line in collected} == set()
