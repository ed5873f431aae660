"""The pytest fixture `metastore`, which gives each test an empty store of its own."""

import json
import os
import shutil
import subprocess
import time
from dataclasses import dataclass
from importlib import metadata
from urllib.parse import urlsplit

import pytest

START_SECONDS = 60


@dataclass(frozen=True)
class Server:
    """A running member. gRPC and the JSON gateway share its port."""

    url: str
    host: str
    port: int


@pytest.fixture
def metastore_flags():
    """Override this fixture to pass further flags to the server."""
    return []


@pytest.fixture
def metastore(tmp_path_factory, metastore_flags):
    """Starts a member on a free port, and stops it after the test. It does not fsync."""
    folder = tmp_path_factory.mktemp("metastore")
    log = folder / "log"
    # The scripts of an environment are not on the PATH unless it is activated.
    program = next(it.locate() for it in metadata.files("metastore-kv") if it.name == "metastore")
    urls = ["listen-client", "advertise-client", "listen-peer", "initial-advertise-peer"]
    command = [program, "--data-dir=data", "--unsafe-no-fsync", *(f"--{it}-urls=http://127.0.0.1:0" for it in urls)]
    variables = {name: value for name, value in os.environ.items() if not name.startswith(("ETCD_", "METASTORE_"))}
    with log.open("wb") as output:
        process = subprocess.Popen([*command, *metastore_flags], cwd=folder, env=variables, stderr=output)
    try:
        url = urlsplit(_wait_for_url(process, log))
        yield Server(url.geturl(), url.hostname, url.port)
    finally:
        process.kill()
        process.wait()
        shutil.rmtree(folder / "data", ignore_errors=True)


def _wait_for_url(process, log):
    deadline = time.monotonic() + START_SECONDS
    while process.poll() is None and time.monotonic() < deadline:
        # The last line may be incomplete.
        for line in log.read_text(errors="replace").split("\n")[:-1]:
            if "serving client traffic" in line:
                return json.loads(line[line.index("{") :])["address"]
        time.sleep(0.005)
    pytest.fail(f"metastore has not logged its port, which it does at the level info:\n{log.read_text()}")
