"""Ports, processes and waiting."""

import contextlib
import os
import random
import socket
import subprocess
import time
from pathlib import Path

import psycopg2
import requests

BUILT = Path(os.environ["METASTORE_CLIENTS_BUILT"])
LOGS = BUILT / "logs"

# Below the ports of outgoing connections: one of those could take the port of a stopped member.
ports = iter(random.sample(range(10000, 30000), 1000))


def free_address():
    for port in ports:
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return f"127.0.0.1:{port}"
    raise OSError("no free port")


def start(name, command, variables=None, **options):
    """Starts a program with a log of its own. Of the caller's settings, it gets only the budget for values."""
    kept = os.environ.keys() & {"PATH", "ETCD_VALUE_MEMORY_BYTES"}
    env = {it: os.environ[it] for it in kept} | (variables or {})
    with open(LOGS / f"{name}.log", "ab") as log:
        return subprocess.Popen(
            command, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **options
        )


def until(what, check):
    """Asks for up to a minute, until the answer is true, and returns it."""
    deadline = time.monotonic() + 60
    while True:
        try:
            if last := check():
                return last
        except (requests.RequestException, psycopg2.Error) as error:
            last = error
        assert time.monotonic() < deadline, f"waited in vain until {what}: {last!r}"
        time.sleep(0.2)
