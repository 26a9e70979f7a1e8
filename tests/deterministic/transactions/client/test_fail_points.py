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
    "the coordinator dies after BEGIN": [(COORDINATOR, "test_a_transaction_goes_on_when_the_leader_dies_after_begin")],
    "the coordinator dies during the votes": [(COORDINATOR, "test_a_transaction_goes_on_when_the_leader_dies_during_the_votes")],
    "the coordinator dies with the decision proposed": [
        (COORDINATOR, "test_a_decision_that_only_the_dead_leader_had_is_what_the_next_leader_makes_of_it")
    ],
    "the coordinator dies with phase two half done": [(SMOKE, "test_the_next_leader_has_the_rest_of_phase_two_done")],
    "the coordinator dies with everything done, and not in the log": [
        (COORDINATOR, "test_a_decision_that_was_carried_out_already_is_carried_out_again")
    ],
    "a deposed leader goes on": [(COORDINATOR, "test_a_deposed_leader_that_goes_on_changes_nothing")],
    "a participant dies before PREPARE is durable": [
        (PARTICIPANTS, "test_a_process_that_dies_before_prepare_has_done_nothing"),
        (PARTICIPANTS, "test_a_prepare_that_is_lost_is_a_definite_no"),
    ],
    "PREPARE is durable, the vote is lost": [(PARTICIPANTS, "test_a_prepare_whose_answer_is_lost_is_a_yes")],
    "a participant is in doubt": [
        (PARTICIPANTS, "test_what_a_process_has_prepared_before_it_dies_is_finished_by_another"),
        (PARTICIPANTS, "test_a_prepared_branch_survives_its_database"),
    ],
    "the outcome is applied, the answer is lost": [(PARTICIPANTS, "test_a_decision_is_carried_out_though_a_connection_is_lost")],
    "ROLLBACK comes before PREPARE": [
        (CONTRACT, "test_a_rollback_that_comes_before_the_prepare_makes_it_fail"),
        (CONTRACT, "test_a_rollback_that_comes_before_the_branch_makes_its_prepare_fail"),
    ],
    "a decision comes twice, or from two processes": [
        (CONTRACT, "test_a_decision_may_be_carried_out_again_by_anybody"),
        (CONTRACT, "test_two_processes_may_finish_a_branch_at_the_same_time"),
    ],
    "a resource decides alone": [
        (CONTRACT, "test_a_commit_of_what_was_never_prepared_is_heuristic"),
        (CONTRACT, "test_a_rollback_of_what_is_committed_is_heuristic"),
    ],
    "a prepared branch is found that nobody knows": [
        (DOCTOR, "test_the_doctor_finds_a_branch_that_nobody_will_finish_and_ends_it_when_asked")
    ],
}


@pytest.mark.parametrize("name", FAIL_POINTS)
def test_each_fail_point_has_its_tests(name: str) -> None:
    assert [] == [test for path, test in FAIL_POINTS[name] if f"def {test}(" not in (ROOT / path).read_text()]
