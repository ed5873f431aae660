"""What a put, a get, a key and a restart cost as the store grows. Keys have 16+256 bytes. Prints medians.

    python3 benches/growth.py [SERVER ...]

Run `cargo build --release -p metastore -p metastore-bench` first. Needs curl, 4 GB of memory and 4 GB of disk.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from statistics import median

from snapshots import ENDPOINTS, TARGET, print_rows, record, rows, run, server

SIZES = [10_000, 1_000_000, 5_000_000]
ROUNDS = 3
FLAGS = f"--quota-backend-bytes {8 << 30}"


def resident(proc):
    return int(re.search(r"VmRSS:\s+(\d+)", (proc / "status").read_text())[1]) * 1024


def wait_for_checkpoints():
    """One that is being written would make the next figure depend on chance. Another may follow it at once."""
    idle = 0
    while idle < 4:
        time.sleep(0.1)
        idle = 0 if any(it.endswith(".tmp") for it in os.listdir("metastore/member/snap")) else idle + 1


def measure(row, program, keys):
    load = f"--endpoint {ENDPOINTS['metastore']} --key-space-size {keys}"
    with server("metastore", program, FLAGS) as proc:
        empty = resident(proc)
        run(f"metastore-bench fill {load}")
        wait_for_checkpoints()
        # With few keys, this is mostly buffers.
        record(f"{row}, memory", {"bytes a key beyond key and value": (resident(proc) - empty) / keys - 272})
    # The restarts come before the puts, which add history. Each follows a SIGKILL.
    for _ in range(ROUNDS):
        began = time.monotonic()
        with server("metastore", program, FLAGS) as proc:
            ticks = sum(map(int, (proc / "stat").read_text().split()[13:15]))
            record(f"{row}, restart", {"s": time.monotonic() - began, "s CPU": ticks / os.sysconf("SC_CLK_TCK")})
    with server("metastore", program, FLAGS) as proc:
        # Fixed totals give every server the same history. The median leaves out a round that starts a checkpoint.
        for verb, total in [("range", 300_000), ("put", 150_000)]:
            for seed in range(ROUNDS):
                wait_for_checkpoints()
                words = f"metastore-bench {verb} {load} --server-pid {proc.name} --total {total} --seed {seed} --json"
                record(f"{row}, {verb}", {"µs CPU": json.loads(subprocess.check_output(words.split()))["server_cpu_us"]})
    shutil.rmtree("metastore")


programs = {it: os.path.abspath(shutil.which(it) or it) for it in sys.argv[1:] or ["metastore"]}
with tempfile.TemporaryDirectory(dir=TARGET) as folder:
    os.chdir(folder)
    for keys in SIZES:
        for name, program in programs.items():
            measure(f"{name}, {keys:,} keys", program, keys)
print_rows()
for name in programs:
    for verb in ["range", "put"]:
        first, *_, last = (median(rows[f"{name}, {keys:,} keys, {verb}"]["µs CPU"]) for keys in SIZES)
        print(f"{name}, {verb}: {last / first:.2f} times the CPU from {SIZES[0]:,} to {SIZES[-1]:,} keys")
