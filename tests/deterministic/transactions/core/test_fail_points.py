"""Every point at which two-phase commit can fail has a test on real servers. This table names those tests and checks that they exist.

test_simulated_failure_matrix.py runs the same failures in virtual time.
"""

import pytest

from tests.support.paths import ROOT

COORDINATOR = "tests/full/transactions/test_failure_matrix.py"
SMOKE = "tests/smoke/transactions/test_xa_recovery.py"
PARTICIPANTS = "tests/integration/transactions/sql/test_failures.py"
CONTRACT = "tests/contracts/resource_manager.py"
DOCTOR = "tests/full/transactions/test_databases_in_operation.py"

FAIL_POINTS = {
    "the coordinator dies after BEGIN": [(COORDINATOR, "test_a_transaction_continues_when_the_leader_dies_after_begin")],
    "the coordinator dies during the votes": [(COORDINATOR, "test_a_transaction_continues_when_the_leader_dies_during_the_votes")],
    "the coordinator dies with the decision proposed": [
        (COORDINATOR, "test_the_next_leader_determines_the_outcome_of_an_unreplicated_decision")
    ],
    "the coordinator dies with phase two half done": [(SMOKE, "test_the_next_leader_completes_phase_two")],
    "the coordinator dies with everything done, and not in the log": [(COORDINATOR, "test_an_applied_decision_is_safely_applied_again")],
    "a deposed leader resumes": [(COORDINATOR, "test_a_deposed_leader_that_resumes_changes_nothing")],
    "a participant dies before PREPARE is durable": [
        (PARTICIPANTS, "test_a_process_that_dies_before_prepare_has_done_nothing"),
        (PARTICIPANTS, "test_a_lost_prepare_counts_as_a_definite_no_vote"),
    ],
    "PREPARE is durable, the vote is lost": [(PARTICIPANTS, "test_a_prepare_whose_answer_is_lost_counts_as_a_yes_vote")],
    "a participant is in doubt": [
        (PARTICIPANTS, "test_another_process_finishes_the_prepared_branch_of_a_dead_process"),
        (PARTICIPANTS, "test_a_prepared_branch_survives_a_database_restart"),
    ],
    "the outcome is applied, the answer is lost": [(PARTICIPANTS, "test_a_decision_is_applied_though_a_connection_is_lost")],
    "ROLLBACK comes before PREPARE": [
        (CONTRACT, "test_a_rollback_that_comes_before_the_prepare_makes_it_fail"),
        (CONTRACT, "test_a_rollback_that_comes_before_the_branch_makes_its_prepare_fail"),
    ],
    "a decision comes twice, or from two processes": [
        (CONTRACT, "test_any_process_may_apply_a_decision_again"),
        (CONTRACT, "test_two_processes_may_finish_a_branch_at_the_same_time"),
    ],
    "a resource decides heuristically": [
        (CONTRACT, "test_committing_an_unprepared_branch_is_heuristic"),
        (CONTRACT, "test_rolling_back_a_committed_branch_is_heuristic"),
    ],
    "an orphaned prepared branch is found": [(DOCTOR, "test_the_doctor_finds_an_orphaned_branch_and_leaves_it_without_proof")],
}


@pytest.mark.parametrize("name", FAIL_POINTS)
def test_each_fail_point_has_its_tests(name: str) -> None:
    assert [] == [test for path, test in FAIL_POINTS[name] if f"def {test}(" not in (ROOT / path).read_text()]
