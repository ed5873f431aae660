"""Runs commands of the unpacked image as a container runtime would: with a read-only root, a user and an address."""

import itertools
import json
import shutil
import subprocess
import time
from pathlib import Path

HOST = "10.77.0.1"
ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
ROOT = Path(__file__).resolve().parents[3]
BEGAN = time.monotonic()
PASSED = []
_numbers = itertools.count(2)


def run(*command, timeout=120, **options):
    """Returns the output of a command, and raises an AssertionError with that output if it fails."""
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=timeout, **options)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout


def eventually(attempt, seconds=90):
    deadline = time.monotonic() + seconds
    while True:
        try:
            return attempt()
        except (AssertionError, OSError):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.3)


def require(condition, message):
    """An assertion for use in a lambda."""
    assert condition, message


def error_of(action):
    try:
        action()
    except AssertionError as error:
        return str(error)
    raise AssertionError("it has succeeded")


def background(name, *command, **options):
    with open(f"{name}.log", "a") as log:
        return subprocess.Popen(command, stdout=log, stderr=log, **options)


def passed(what):
    PASSED.append(f"{time.monotonic() - BEGAN:4.0f} s: {what}")
    print(PASSED[-1])


def prepare(image):
    """Unpacks the image into the working directory, and creates the network."""
    run("tar", "-xf", image)
    for folder in ["config", "tls", "proc", "dev", ACCOUNT.lstrip("/")]:
        Path("image", folder).mkdir(parents=True)
    run("tar", "-xf", json.loads(Path("manifest.json").read_text())[0]["Layers"][0], "-C", "image")
    run("mount", "-t", "tmpfs", "none", "/run")
    run("ip", "-batch", "-", input=f"link set lo up\nlink add br0 address 02:00:00:00:00:01 up type bridge\naddr add {HOST}/24 dev br0\n")


def set_names(addresses):
    """Stands in for DNS."""
    Path("image/etc/hosts.new").write_text("".join(f"{address} {name}\n" for name, address in addresses))
    Path("image/etc/hosts.new").replace("image/etc/hosts")


class Container:
    """Like a pod, each one has a new address. `mounts` maps paths in the container to directories."""

    def __init__(self, name, user, variables, mounts):
        number = next(_numbers)
        self.name, self.address, self.variables, self.process = name, f"10.77.0.{number}", variables, None
        root = f"c{number}"
        Path(root).mkdir()
        run("mount", "-o", "bind,ro", "image", root)
        for inside, outside in (mounts | {"/proc": "/proc", "/dev": "/dev"}).items():
            run("mount", "--bind", outside, root + inside)
        run("ip", "netns", "add", root)
        run("ip", "link", "add", root, "master", "br0", "up", "type", "veth", "peer", "eth0", "netns", root)
        run("ip", "-n", root, "-batch", "-", input=f"link set lo up\nlink set eth0 up\naddr add {self.address}/24 dev eth0\n")
        self.link = root
        self.enter = [shutil.which("nsenter"), f"--net=/run/netns/{root}", shutil.which("unshare"), f"-R{root}", f"-S{user}", f"-G{user}"]
        self.variables["PATH"] = "/usr/local/bin"

    def start(self, command):
        with open(f"{self.name}.log", "a") as log:
            self.process = subprocess.Popen(self.enter + command, env=self.variables, stdout=log, stderr=log)

    def exec(self, *command, **variables):
        return run(*self.enter, *command, env=self.variables | variables)

    def stop(self):
        assert self.process.poll() is None, f"{self.name} has exited by itself"
        self.process.terminate()
        self.process.wait(30)
        run("ip", "link", "delete", self.link)


def volume(name):
    path = Path("volumes", name)
    path.mkdir(parents=True, exist_ok=True)
    path.chmod(0o777)
    return path
