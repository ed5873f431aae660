"""One PostgreSQL and the Patroni that runs it."""

import contextlib
import json
import os
import secrets
import subprocess

import psutil
import psycopg2
import requests
from processes import free_address, start
from programs import account
from store import USER

# Patroni allows no shorter lease, and with this lease no longer timeout.
TIMES = {"ttl": 20, "loop_wait": 1, "retry_timeout": 9}
PASSWORD = secrets.token_hex()


class Node:
    def __init__(self, name, folder):
        self.name, self.folder = name, folder / name
        self.api, self.address = free_address(), free_address()
        self.process = None

    def settings(self, members, postgresql):
        hosts = [member.address for member in members]
        return {
            "scope": "test",
            "name": self.name,
            "restapi": {"listen": self.api, "connect_address": self.api},
            "etcd3": {"hosts": hosts, "username": USER["name"], "password": USER["password"]},
            "bootstrap": {"dcs": TIMES, "initdb": ["no-sync"]},
            "watchdog": {"mode": "off"},
            "postgresql": {
                "listen": self.address,
                "connect_address": self.address,
                "bin_dir": str(postgresql),
                "data_dir": str(self.folder / "data"),
                "pgpass": str(self.folder / "pgpass"),
                "authentication": {
                    "superuser": {"username": "postgres", "password": PASSWORD},
                    "replication": {"username": "replicator", "password": PASSWORD},
                },
                "pg_hba": ["host all,replication all 127.0.0.1/32 md5"],
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
                "parameters": {
                    "fsync": "off",
                    "shared_buffers": "16MB",
                    "dynamic_shared_memory_type": "mmap",
                    "unix_socket_directories": "",
                    "wal_retrieve_retry_interval": "200ms",
                },
            },
        }

    def start(self, members, postgresql, python):
        self.folder.mkdir(mode=0o700)
        settings = self.folder / "patroni.yml"
        settings.write_text(json.dumps(self.settings(members, postgresql)))
        if owner := account():
            os.chown(self.folder, owner["user"], owner["group"])
        program, variables = python
        command = [program, "-m", "patroni", settings]
        self.process = start(self.name, command, variables, cwd=self.folder, **owner)

    def kill(self):
        """SIGKILL for both. PostgreSQL leaves its parent, so it is known by its data directory."""
        if not self.process:
            return
        if self.process.poll() is None:
            kill_with_children(psutil.Process(self.process.pid))
            self.process.wait()
        self.process = None
        data = self.folder / "data"
        for process in psutil.process_iter(["cmdline"]):
            if str(data) in (process.info["cmdline"] or []):
                kill_with_children(process)
        # A killed PostgreSQL leaves a piece of shared memory behind.
        with contextlib.suppress(FileNotFoundError, IndexError):
            memory = (data / "postmaster.pid").read_text().splitlines()[6].split()[1]
            subprocess.run(["ipcrm", "-m", memory], check=False)

    def ask(self, path, method="GET", **message):
        return requests.request(method, f"http://{self.api}/{path}", json=message or None, timeout=60)

    def sql(self, statement):
        """The first column of the answer, if there is one."""
        url = f"postgresql://postgres:{PASSWORD}@{self.address}/postgres?connect_timeout=10"
        with contextlib.closing(psycopg2.connect(url)) as connection:
            connection.autocommit = True
            cursor = connection.cursor()
            cursor.execute(statement)
            return cursor.description and [row[0] for row in cursor]


def kill_with_children(process):
    with contextlib.suppress(psutil.NoSuchProcess):
        process.suspend()  # So that it starts no more.
        for child in process.children():
            kill_with_children(child)
        process.kill()
