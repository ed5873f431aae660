"""scenarios.py FOLDER: takes the chart and the compose files through the life of a cluster. `run` starts it."""

import json
import os
import re
import shutil
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from containers import HOST, Container, eventually, prepare, run, set_names, volume
from kubernetes import DOMAIN, SERVICE, Release, background, define_resource, start_api_server

ROOT = Path(__file__).resolve().parents[3]
CHART = ROOT / "contrib/chart"
PUTS_MAX = 5000
BEGAN = time.monotonic()
PASSED = []


def passed(what):
    PASSED.append(f"{time.monotonic() - BEGAN:4.0f} s: {what}")
    print(PASSED[-1])


def run_compose(file):
    services = json.loads(run("docker-compose", "-f", file, "config", "--format=json"))["services"]
    containers = []
    for name, service in services.items():
        mounts = {it["target"]: volume(it["source"]) for it in service["volumes"]}
        containers.append(Container(name, service["user"], service.get("environment", {}), mounts))
        containers[-1].start(service["command"])
    set_names([("localhost", "127.0.0.1")] + [(it.name, it.address) for it in containers])
    for container in containers:
        eventually(lambda: container.exec(*services[container.name]["healthcheck"]["test"][1:]))
    for container in containers:
        container.stop()
    passed(f"the services of {file.name} are healthy")


def validate_chart():
    define_resource("cert-manager.io", "Certificate")
    for kind in ["ServiceMonitor", "PrometheusRule"]:
        define_resource("monitoring.coreos.com", kind)
    everything = "tls.issuerRef.name=ca,monitoring.enabled=true,monitoring.labels.a=b,antiAffinity.required=true,networkPolicy=true"
    for values in ["replicas=1,auth.rootPasswordSecret=root", everything]:
        objects = run("helm", "template", "other", CHART, f"--set={values}")
        eventually(lambda: run("kubectl", "create", "--dry-run=server", "--warnings-as-errors", "-f-", input=objects), 20)
    assert "replica" in error_of(lambda: run("helm", "template", CHART, "--set=replica=3"))
    passed("the API server accepts the chart")


def error_of(action):
    try:
        action()
    except AssertionError as error:
        return str(error)
    raise AssertionError("it has succeeded")


def create_secrets():
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    run(*f"{request} -subj /CN=ca -keyout ca.key -out ca.crt".split())
    names = f"-addext subjectAltName=DNS:*.{DOMAIN},DNS:{SERVICE} -addext basicConstraints=CA:FALSE"
    run(*f"{request} -subj /O=metastore -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key {names}".split())
    Path("s3/bucket").mkdir(parents=True)
    background("s3", "rclone", "serve", "s3", "s3", f"--addr={HOST}:9000", "--auth-key=test-id,test-secret")
    Path("aws").write_text(f"AWS_ACCESS_KEY_ID=test-id\nAWS_SECRET_ACCESS_KEY=test-secret\nAWS_ENDPOINT_URL=http://{HOST}:9000\nAWS_ALLOW_HTTP=true\n")
    for words in ["tls --from-file=ca.crt,tls.crt,tls.key", "root --from-literal=password=secret", "aws --from-env-file=aws"]:
        run("kubectl", "create", "secret", "generic", *words.split())
    return "tls.secretName=tls,tls.clientCertAuth=true,auth.rootPasswordSecret=root,backup.secretName=aws"


def write(client, stop):
    """Returns the number of puts. None may fail."""
    endpoints = ",".join(f"https://metastore-{it}.{DOMAIN}:2379" for it in range(3))
    for number in range(PUTS_MAX):
        if stop.wait(0.2):
            return number
        client.exec("etcdctl", "put", f"k{number}", "v", "--command-timeout=30s", "--dial-timeout=30s", ETCDCTL_ENDPOINTS=endpoints)
    return PUTS_MAX


def lose_volume(release, number, drains=True):
    release.delete(number, drains)
    shutil.rmtree(volume(f"data-metastore-{number}"))


def operate(release):
    for number in range(3):
        before = release.wait_for_members(3)
        lose_volume(release, number)
        release.reconcile()
        ids = release.wait_for_members(3)
        assert set(before) - set(ids) == {before[number]}
    passed("each volume was lost in turn")
    for number in reversed(range(3)):
        release.delete(number)
        release.reconcile()
        assert release.wait_for_members(3) == ids
    passed("a rolling restart has kept the members")
    for replicas in [5, 3, 5]:
        release.upgrade(f"replicas={replicas}")
        release.reconcile()
        assert release.wait_for_members(replicas)[:3] == ids
        passed(f"there are {replicas} members")
    assert (volume("data-metastore-4") / "metastore/replaced-1/identity").exists()


def recover(release, puts):
    def check(values, members, what):
        release.upgrade(values)
        release.reconcile(drains=False)
        release.wait_for_members(members)
        for number in sorted(release.pods)[:members]:
            assert len(release.pods[number].exec("etcdctl", "get", "k", "--prefix", "--keys-only").split()) == puts
        passed(f"{what}, with all {puts} puts")

    assert "members=1" in error_of(lambda: release.upgrade("replicas=1"))
    check("replicas=5,members=1", 1, "one member is left")
    check("replicas=3", 3, "there are three again")
    lose_volume(release, 0)
    lose_volume(release, 2, drains=False)
    release.delete(1, drains=False)
    check("recovery.forceNewClusterFrom=1", 1, "the survivor runs alone")
    check("replicas=3", 3, "the others have joined it")
    for number in range(3):
        lose_volume(release, number, drains=False)
    Path("metastore-0.log").unlink()
    release.reconcile()
    eventually(lambda: run("grep", "bootstrap-despite-backups", "metastore-0.log"))
    release.upgrade("recovery.restore=true")
    release.reconcile(drains=False)
    # The forced cluster has begun a second history, so the restore lists the series and asks for one.
    series = re.findall(r"--series (\w{16})", error_of(release.run_job))
    assert len(series) == len(set(series)), "a new member has continued the series of its former self"
    release.upgrade(f"recovery.restore=true,recovery.restoreArgs={{--series={series[-1]}}}")
    release.run_job()
    check("replicas=3", 3, "the backups are restored")


def run_chart():
    values = "backup.url=s3://bucket/backups,backup.changesInterval=1s,extraArgs={--bcrypt-cost=4}"
    release = Release(CHART, f"{values},{create_secrets()}")
    release.upgrade("replicas=3")
    release.reconcile()
    release.wait_for_members(3)
    release.run_job()
    client, stop = release.run_job(), threading.Event()
    assert "authentication failed" in error_of(lambda: client.exec("metastore", "enable-auth", ETCDCTL_PASSWORD="other"))
    passed("three members run with TLS and authentication")
    with ThreadPoolExecutor() as threads:
        puts = threads.submit(write, client, stop)
        try:
            operate(release)
        finally:
            stop.set()
    recover(release, puts.result())


os.chdir(sys.argv[1])
os.umask(0o022)
prepare(*(ROOT / "target/dist").glob("*.image.tar"))
try:
    for compose_file in sorted((ROOT / "contrib/compose").iterdir()):
        run_compose(compose_file)
    start_api_server()
    validate_chart()
    run_chart()
except Exception:
    print(run("tail", "-n", "15", *Path().glob("*.log")))
    traceback.print_exc()
    # The summary of a CI run shows only the last lines.
    sys.exit(f"failed after {PASSED[-2:]}")
