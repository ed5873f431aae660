"""Saves and restores a million keys of 16+256 bytes, beside etcd. Prints medians of runs that take turns.

    python3 benches/snapshots.py

Run `cargo x etcd` and `cargo build --release -p metastore -p metastore-bench` first. Needs curl.
"""

import contextlib
import json
import os
import re
import shutil
import subprocess
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from statistics import median

TARGET = Path(__file__).resolve().parent.parent / "target"
os.environ["PATH"] = f"{TARGET}/release:{TARGET}/etcd:{os.environ['PATH']}"
ENDPOINTS = {"metastore": "127.0.0.1:23701", "etcd": "127.0.0.1:23702"}
ROUNDS = 5
rows = defaultdict(lambda: defaultdict(list))


def run(words):
    began = time.monotonic()
    process = subprocess.Popen(words.split(), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    _, status, usage = os.wait4(process.pid, 0)
    assert status == 0, words
    return {"s": time.monotonic() - began, "s CPU": usage.ru_utime + usage.ru_stime, "MiB": usage.ru_maxrss / 1024}


def record(row, figures):
    for unit, figure in figures.items():
        rows[row][unit].append(figure)


@contextlib.contextmanager
def server(name, program=None, more_flags=""):
    url = f"http://{ENDPOINTS[name]}"
    flags = f"--data-dir {name} --log-level fatal --listen-client-urls {url} --advertise-client-urls {url} --listen-peer-urls http://127.0.0.1:0"
    with subprocess.Popen([program or name, *flags.split(), *more_flags.split()]) as process:
        try:
            while subprocess.run(["curl", "-fs", f"{url}/health"], capture_output=True).returncode:
                assert process.poll() is None, f"{name} does not start"
                time.sleep(0.02)
            yield Path(f"/proc/{process.pid}")
        finally:
            process.kill()


def save(tool, name, proc):
    def used():
        ticks = sum(map(int, (proc / "stat").read_text().split()[13:15]))
        return ticks / os.sysconf("SC_CLK_TCK"), int(re.search(r"VmHWM:\s+(\d+)", (proc / "status").read_text())[1]) / 1024

    Path(f"{name}.db").unlink(missing_ok=True)
    os.sync()
    (proc / "clear_refs").write_text("5")
    before, client, after = used(), run(f"{tool} snapshot save {name}.db --endpoints {ENDPOINTS[name]}"), used()
    return {"s": client["s"], "s server CPU": after[0] - before[0], "MiB more in the server": after[1] - before[1]}


def puts_beside(name, work):
    words = f"metastore-bench put --endpoint {ENDPOINTS[name]} --rate 1000 --duration 3s --json"
    with subprocess.Popen(words.split(), stdout=subprocess.PIPE) as load:
        while load.poll() is None:
            run(work)
        latency = json.load(load.stdout)["latency_us"]
    return {f"ms {it}": latency[it] / 1000 for it in ["p99", "max"]}


def print_rows():
    for row, units in rows.items():
        print(f"{row}: " + ", ".join(f"{median(it):.2f} ({min(it):.2f} to {max(it):.2f}) {unit}" for unit, it in units.items()))


def main():
    with tempfile.TemporaryDirectory(dir=TARGET) as folder, tempfile.TemporaryDirectory(dir="/dev/shm") as elsewhere:
        os.chdir(folder)
        with server("metastore") as ours, server("etcd") as theirs:
            # Keys in random order, one revision each.
            for endpoint in ENDPOINTS.values():
                run(f"metastore-bench put --endpoint {endpoint} --total 1000000 --key-space-size 1000000000000 --clients 1000")
            for history in ["with history", "compacted"]:
                for endpoint in ENDPOINTS.values() if history == "compacted" else []:
                    run(f"etcdctl --endpoints {endpoint} --command-timeout 5m compaction --physical 1000001")
                for _ in range(ROUNDS):
                    for tool, name, proc in [("etcdctl", "etcd", theirs), ("etcdctl", "metastore", ours), ("metastore", "metastore", ours)]:
                        record(f"{tool} saves {name}, {history}", save(tool, name, proc))
            for name in [*ENDPOINTS] * ROUNDS:
                record(f"puts to {name}", puts_beside(name, "sleep 0.5"))
                record(f"puts to {name} beside snapshots", puts_beside(name, f"nice metastore snapshot save {elsewhere}/db --endpoints {ENDPOINTS[name]}"))
        for tool, name in [("etcdutl", "etcd"), ("metastore", "metastore")] * ROUNDS:
            shutil.rmtree(name)
            os.sync()
            began = time.monotonic()
            record(f"{tool} restores", run(f"{tool} snapshot restore etcd.db --data-dir {name}"))
            with server(name):
                record(f"{tool} restores", {"s until the first read": time.monotonic() - began})
            record("a copy of the file, synced", run("dd if=etcd.db of=copy bs=1M conv=fsync"))
            os.remove("copy")
    print_rows()


if __name__ == "__main__":
    main()
