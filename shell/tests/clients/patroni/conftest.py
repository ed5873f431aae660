"""Starts the store and the nodes once, and stops them however the tests end."""

import contextlib
import os
import shutil
import signal
import tempfile
from pathlib import Path

import programs
import pytest
from node import Node
from processes import LOGS, until
from store import Member


def pytest_configure():
    for number in signal.SIGTERM, signal.SIGHUP:
        signal.signal(number, signal.default_int_handler)
    os.umask(0o022)
    shutil.rmtree(LOGS, ignore_errors=True)
    LOGS.mkdir()


def pytest_terminal_summary(terminalreporter, exitstatus):
    if exitstatus:
        for log in sorted(LOGS.iterdir()):
            terminalreporter.section(str(log))
            terminalreporter.line("\n".join(log.read_text(errors="replace").splitlines()[-25:]))


@pytest.fixture(scope="module")
def folder():
    """Not under `target/`, which another user may be unable to reach."""
    with tempfile.TemporaryDirectory(prefix="metastore-patroni-") as name:
        os.chmod(name, 0o755)
        yield Path(name)


@pytest.fixture(scope="module")
def members(folder):
    members = [Member(f"member-{number}", folder) for number in (1, 2, 3)]
    with contextlib.ExitStack() as running:
        for member in members:
            running.callback(member.kill)
            member.start(members)
        for member in members:
            member.wait_until_healthy()
        members[0].enable_authentication()
        for member in members:
            member.read("cluster/member/list")
        yield members


@pytest.fixture(scope="module")
def nodes(folder, members):
    """Both start at once and race for the bootstrap. The winner comes first."""
    postgresql = programs.postgresql(folder / "postgresql")
    python = programs.python(folder / "python")
    nodes = [Node(f"node-{number}", folder) for number in (1, 2)]
    with contextlib.ExitStack() as running:
        for node in nodes:
            running.callback(node.kill)
            node.start(members, postgresql, python)
        [winner] = until("a node leads", lambda: [it for it in nodes if it.ask("primary").ok])
        yield sorted(nodes, key=lambda node: node is not winner)
