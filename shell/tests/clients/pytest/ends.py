"""Writes down how each test ended."""

import os

ENDS = os.environ["METASTORE_CLIENTS_ENDS"]

outcomes = {}


def pytest_runtest_logreport(report):
    """A test passes when it and what surrounds it do; one that is skipped does not."""
    good = report.outcome == "passed"
    outcomes[report.nodeid] = outcomes.get(report.nodeid, True) and good


def pytest_sessionfinish(session):
    """The last line says how many there should be: a session that is cut short finishes, too."""
    if "PYTEST_XDIST_WORKER" in os.environ:
        return  # A worker knows only its share.
    with open(ENDS, "w", encoding="utf-8") as ends:
        for name, passed in outcomes.items():
            ends.write(f"{'passed' if passed else 'failed'} {name}\n")
        ends.write(f"ended {session.testscollected}\n")
