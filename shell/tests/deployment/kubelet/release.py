"""The chart, installed under the name metastore, and a client that writes to it."""

import base64
import itertools
import json
import os
import subprocess
import threading
from pathlib import Path

from containers import eventually, passed, require, run

from .cluster import get
from .writes import Writes

SELECTOR = "app.kubernetes.io/name=metastore"
# A drain, a reconnect through the service and an election together take less.
PAUSE_MAX = 20
_writers = itertools.count()


class Writer(Writes):
    """Connects under the name that the guide gives."""

    def __init__(self, endpoint, **variables):
        super().__init__()
        number = next(_writers)
        self.log = Path(f"writer-{number}.log")
        with self.log.open("w") as log:
            command = ["writer", endpoint, f"/writes/{number}/"]
            self.process = subprocess.Popen(command, env=os.environ | variables, stdout=subprocess.PIPE, stderr=log, text=True)
        threading.Thread(target=lambda: [self.add(*it.split()) for it in self.process.stdout], daemon=True).start()

    def stop(self):
        self.process.kill()
        self.process.wait()

    def expect(self, what, needs_quorum=True):
        """Checks the writes since the last call."""
        pause = self.check(stored_writes)
        assert pause < PAUSE_MAX or not needs_quorum, f"{what}: no write for {pause:.1f} s"
        passed(f"{what}; the longest pause was {pause:.1f} s, and {len(self.log.read_text().splitlines())} calls have failed so far")


def ready_pods():
    pods = [it for it in get("pods", f"-l{SELECTOR}")["items"] if "deletionTimestamp" not in it["metadata"]]
    return [it["metadata"]["name"] for it in pods if any(container["ready"] for container in it["status"].get("containerStatuses", []))]


def in_any_pod(*command):
    pods = ready_pods()
    assert pods, "no pod is ready"
    return run("kubectl", "exec", pods[0], "--", *command)


def stored_writes():
    records = json.loads(in_any_pod("etcdctl", "get", "--prefix", "/writes/", "--keys-only", "-wjson")).get("kvs", [])
    return {base64.b64decode(it["key"]).decode(): str(it["mod_revision"]) for it in records}


def members():
    """The id of each member, by its name."""
    return {it.get("name"): it["ID"] for it in json.loads(eventually(lambda: in_any_pod("etcdctl", "member", "list", "-wjson")))["members"]}


def replicas():
    return get("statefulset", "metastore")["spec"]["replicas"]


def settle():
    """Waits until no pod is about to stop, and the members are exactly the pods. Returns the members."""

    def check():
        state = get("statefulset", "metastore")
        status, names = state["status"], [f"metastore-{it}" for it in range(state["spec"]["replicas"])]
        assert status["observedGeneration"] == state["metadata"]["generation"] and status.get("updatedReplicas") == status["replicas"], status
        assert ready_pods() == names and status["replicas"] == len(names), status
        found = members()
        assert set(found) == set(names), found
        return found

    return eventually(check, 300)


def revision():
    return json.loads(run("helm", "status", "metastore", "-ojson"))["version"]


def upgrade(values, *flags):
    """Unlike the guide's command, this does not wait for the pods."""
    run("helm", "upgrade", "metastore", "containers/contrib/chart", "--reuse-values", f"--set={values}", *flags, timeout=400)


def evict(number):
    """Returns whether the disruption budget has allowed it."""
    body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": f"metastore-{number}"}}
    try:
        run("kubectl", "create", f"--raw=/api/v1/namespaces/default/pods/metastore-{number}/eviction", "-f-", input=json.dumps(body))
    except AssertionError as error:
        assert "disruption budget" in str(error) or "not found" in str(error), error
        return False
    return True


def node_of(number):
    return get("pod", f"metastore-{number}")["spec"]["nodeName"]


def wait_for_log(number, text, container="metastore"):
    eventually(lambda: require(text in run("kubectl", "logs", f"metastore-{number}", "-c", container), f"pod {number} does not log {text!r}"), 150)
