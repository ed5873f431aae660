"""What auth, TLS, logins, the gateway, batches and metrics cost, beside etcd. Prints medians of runs that take turns.

    python3 benches/features.py [tls] [auth] [logins] [gateway]

Run `cargo x etcd` and `cargo build --release -p metastore -p metastore-bench` first. Needs openssl and wrk.
"""

import asyncio
import base64
import contextlib
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections import defaultdict
from pathlib import Path
from statistics import median

TARGET = Path(__file__).resolve().parent.parent / "target"
PROGRAMS = {"MetaStore": TARGET / "release/metastore", "etcd": TARGET / "etcd/etcd", "etcd, HTTP apart": TARGET / "etcd/etcd"}
ROUNDS = 5


def free_address():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


class Server:
    """One member, with a plain port and one with TLS."""

    def __init__(self, name):
        self.name, self.plain, self.tls, self.data = name, free_address(), free_address(), tempfile.TemporaryDirectory(dir=".")

    def __enter__(self):
        # With HTTP on a port of its own, etcd serves gRPC over TLS by its faster path.
        self.http = free_address() if "apart" in self.name else self.plain
        flags = f"""--data-dir {self.data.name} --log-level fatal --cert-file cert --key-file key
            --listen-client-urls http://{self.plain},https://{self.tls} --advertise-client-urls http://{self.plain}
            --listen-peer-urls http://{free_address()}"""
        flags += f" --listen-client-http-urls http://{self.http}" * (self.http != self.plain)
        self.process = subprocess.Popen([PROGRAMS[self.name], *flags.split()])
        while self.process.poll() is None:
            with contextlib.suppress(OSError):
                self.post("maintenance/status")
                subprocess.run([TARGET / "release/metastore-bench", "fill", "--endpoint", self.plain], check=True, capture_output=True)
                return self
            time.sleep(0.1)
        sys.exit(f"{self.name} does not start")

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()
        self.data.cleanup()

    def post(self, path, token="", **request):
        headers = {"Authorization": token} if token else {}
        return json.load(urllib.request.urlopen(urllib.request.Request(f"http://{self.http}/v3/{path}", json.dumps(request).encode(), headers)))

    def add_users(self):
        for name in ["root", "alice"]:
            self.post("auth/user/add", name=name, password="right")
            self.post("auth/role/add", name=name)
            self.post("auth/user/grant", user=name, role=name)
        self.post("auth/role/grant", name="alice", perm={"permType": "READWRITE", "key": "MA==", "range_end": "eg=="})

    @contextlib.contextmanager
    def auth(self):
        """Gives the option of the load generator for alice."""
        self.post("auth/enable")
        alice, root = (self.post("auth/authenticate", name=name, password="right")["token"] for name in ["alice", "root"])
        yield f"--token {alice}"
        self.post("auth/disable", root)

    def cpu_seconds(self):
        return sum(map(int, Path(f"/proc/{self.process.pid}/stat").read_text().split()[13:15])) / os.sysconf("SC_CLK_TCK")

    def load(self, words, seconds=1.5):
        endpoint = self.tls if "--cacert" in words else self.plain
        words += f" --endpoint {endpoint} --server-pid {self.process.pid} --duration {round(seconds * 1000)}ms --warmup 200ms --json"
        run = json.loads(subprocess.check_output([TARGET / "release/metastore-bench", *words.split()]))
        return {"a second": run["per_second"], "CPU µs": run["server_cpu_us"], "p99 µs": run["latency_us"]["p99"]}


def tls(server):
    for call in ["range", "put"]:
        for _ in range(ROUNDS):
            yield f"{call} with TLS", server.load(f"--cacert cert {call}")
            if server.name == "MetaStore":
                yield call, server.load(call)


def auth(server):
    """The difference is smaller than the noise. So these are ratios of many short pairs of runs, in both orders."""

    def load(call, enabled):
        with server.auth() if enabled else contextlib.nullcontext("") as token:
            return server.load(f"{token} {call}", 0.5)

    if server.name == "MetaStore":
        for call in ["range", "put"]:
            for order in [(False, True), (True, False)] * 15:
                runs = {enabled: load(call, enabled) for enabled in order}
                yield f"{call}, auth on in % of off", {unit: 100 * it / runs[False][unit] for unit, it in runs[True].items()}


def logins(server):
    """2,000 puts and gets a second, beside 200 logins a second at cost 10."""

    async def log_in(password):
        body = json.dumps({"name": "root", "password": password})
        reader, writer = await asyncio.open_connection(*server.http.split(":"))
        with contextlib.closing(writer):
            writer.write(f"POST /v3/auth/authenticate HTTP/1.1\r\nHost: a\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
            await reader.readline()

    async def measure(token, password):
        began, cpu, tasks = time.monotonic(), server.cpu_seconds(), []
        load = asyncio.create_task(asyncio.to_thread(server.load, f"{token} mixed --rate 2000", 4))
        while password and len(tasks) < 840:
            tasks.append(asyncio.create_task(log_in(str(time.time()) if password == "guessed" else password)))
            await asyncio.sleep(began + len(tasks) / 200 - time.monotonic())
        p99 = (await load)["p99 µs"]
        return {"p99 µs": p99, "% of a core": 100 * (server.cpu_seconds() - cpu) / (time.monotonic() - began)}

    if server.name == "MetaStore":
        with server.auth() as token:
            for password in ["", "right", "outdated", "guessed"] * ROUNDS:
                yield f"beside {password or 'no'} passwords", asyncio.run(measure(token, password))


def gateway(server):
    """100 clients, each with its own connection, as HTTP/1 needs it."""
    value = base64.b64encode(b"v" * 256).decode()
    Path("put.lua").write_text(f"""local all = {{}}
        function init() for n = 1, 10000 do
            all[n] = wrk.format("POST", nil, nil, string.format('{{"key":"%021dA==","value":"{value}"}}', n)) end end
        function request() return all[math.random(10000)] end""")
    for _ in range(3):
        cpu = server.cpu_seconds()
        report = subprocess.check_output(f"wrk -t1 -c100 -d2s -s put.lua http://{server.http}/v3/kv/put".split(), text=True)
        assert "Non-2xx" not in report and "errors" not in report, report
        count, rate = re.search(r"(\d+) requests in.*Requests/sec: +(\S+)", report, re.S).groups()
        yield "put by the gateway", {"a second": float(rate), "CPU µs": (server.cpu_seconds() - cpu) * 1e6 / int(count)}
        yield "put by gRPC, 100 connections", server.load("put --conns 100")
        if server.name == "MetaStore":
            for clients in ["--clients 100", "--clients 1 --conns 1"]:
                yield f"put, {clients}", server.load(f"put {clients}", 1)
                yield f"batch of 100, {clients}", server.load(f"txn-put --batch --txn-ops 100 {clients}", 1)
            server.post("kv/compaction", physical=True, revision=server.post("maintenance/status")["header"]["revision"])
    for _ in range(100):
        began = time.monotonic()
        urllib.request.urlopen(f"http://{server.http}/metrics").read()
        yield "/metrics", {"ms": (time.monotonic() - began) * 1000}


with tempfile.TemporaryDirectory(dir=TARGET) as folder:
    os.chdir(folder)
    subprocess.run(
        """openssl req -x509 -newkey ec -pkeyopt group:P-256 -nodes -subj /CN=bench -keyout key -out cert
        -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1""".split(), check=True, capture_output=True)
    for suite in [it for it in [tls, auth, logins, gateway] if it.__name__ in sys.argv or len(sys.argv) == 1]:
        for program in PROGRAMS:
            rows = defaultdict(lambda: defaultdict(list))
            with Server(program) as running:
                running.add_users()
                for row, figures in suite(running):
                    for unit, figure in figures.items():
                        rows[row][unit].append(figure)
            for row, units in rows.items():
                cells = (f"{median(it):,.1f} ({min(it):,.1f} to {max(it):,.1f}) {unit}" for unit, it in units.items())
                print(f"{program}, {row}: {', '.join(cells)}", flush=True)
