"""Three members of the server under test, with a user who may use one prefix."""

import base64
import os

import requests
from processes import free_address, start, until

USER = {"name": "patroni", "password": "for-the-test"}


def encoded(text):
    return base64.b64encode(text.encode()).decode()


class Member:
    def __init__(self, name, folder):
        self.name, self.folder = name, folder / name
        self.address, self.peer = free_address(), free_address()
        self.process = None

    def start(self, members):
        command = [
            os.environ["METASTORE_CLIENTS_PROGRAM"],
            f"--name={self.name}",
            f"--data-dir={self.folder}",
            f"--listen-client-urls=http://{self.address}",
            f"--advertise-client-urls=http://{self.address}",
            f"--listen-peer-urls=http://{self.peer}",
            f"--initial-advertise-peer-urls=http://{self.peer}",
            "--initial-cluster=" + ",".join(f"{it.name}=http://{it.peer}" for it in members),
            "--bcrypt-cost=4",
        ]
        self.process = start(self.name, command)

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def wait_until_healthy(self):
        url = f"http://{self.address}/health"
        until(f"{self.name} is healthy", lambda: requests.get(url, timeout=2).ok)

    def call(self, path, token=None, **message):
        url, headers = f"http://{self.address}/v3/{path}", {"Authorization": token}
        answer = requests.post(url, json=message, headers=headers, timeout=10)
        if not answer.ok:
            raise requests.HTTPError(f"{path}: {answer.status_code} {answer.text}")
        return answer.json()

    def read(self, path, **message):
        """A call as Patroni's user, repeated if it fails."""

        def once():
            return self.call(path, self.call("auth/authenticate", **USER)["token"], **message)

        return until(f"{self.name} answers", once)

    def enable_authentication(self):
        for name in "root", USER["name"]:
            self.call("auth/user/add", name=name, password=USER["password"])
            self.call("auth/role/add", name=name)
            self.call("auth/user/grant", user=name, role=name)
        keys = {"key": encoded("/service/"), "range_end": encoded("/service0")}
        self.call("auth/role/grant", name=USER["name"], perm={"permType": "READWRITE", **keys})
        self.call("auth/enable")
