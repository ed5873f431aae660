"""scenarios.py FOLDER: takes the compose files, and the chart with a certificate of its own, through a short round. `run` starts it."""

import json
import os
import shutil
import sys
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from containers import PASSED, ROOT, Container, error_of, eventually, passed, prepare, run, set_names, volume
from kubernetes import DOMAIN, SERVICE, Release, define_resource, start_api_server

CHART = ROOT / "contrib/chart"
PUTS_MAX = 5000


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
    restore = "recovery.restore=true,backup.url=s3://b/p"
    keys = f"{restore},backup.recipients={{age1{'q' * 58}}},backup.hmacKeySecret=hmac,backup.compression=none"
    assert "needs recovery.identitySecret" in error_of(lambda: run("helm", "template", CHART, f"--set={keys}"))
    for values in ["replicas=1,auth.rootPasswordSecret=root", "recovery.forceNewClusterFrom=0", restore, f"{keys},recovery.identitySecret=age", everything]:
        objects = run("helm", "template", "other", CHART, f"--set={values}")
        eventually(lambda: run("kubectl", "create", "--dry-run=server", "--warnings-as-errors", "-f-", input=objects), 20)
    assert "replica" in error_of(lambda: run("helm", "template", CHART, "--set=replica=3"))
    passed("the API server accepts the chart")


def create_secrets():
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    run(*f"{request} -subj /CN=ca -keyout ca.key -out ca.crt".split())
    names = f"-addext subjectAltName=DNS:*.{DOMAIN},DNS:{SERVICE} -addext basicConstraints=CA:FALSE"
    run(*f"{request} -subj /O=metastore -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key {names}".split())
    for words in ["tls --from-file=ca.crt,tls.crt,tls.key", "root --from-literal=password=secret"]:
        run("kubectl", "create", "secret", "generic", *words.split())
    return "tls.secretName=tls,tls.clientCertAuth=true,auth.rootPasswordSecret=root"


def write(pod, stop):
    """Returns the number of puts. None may fail."""
    for number in range(PUTS_MAX):
        if stop.wait(0.2):
            return number
        pod.exec("etcdctl", "put", f"k{number}", "v", "--command-timeout=30s", "--dial-timeout=30s")
    return PUTS_MAX


def operate(release):
    before = release.wait_for_members(3)
    release.delete(1)
    shutil.rmtree(volume("data-metastore-1"))
    release.reconcile()
    assert set(before) - set(release.wait_for_members(3)) == {before[1]}
    passed("a lost volume was replaced")
    release.scale(1)
    assert release.wait_for_members(1) == before[:1]
    passed("the hook has had two of three members removed")
    release.helm("rollback", "metastore")
    release.wait_for_members(3)
    assert (volume("data-metastore-2") / "metastore/replaced-1").exists()
    passed("a rollback has brought them back")


def run_chart():
    release = Release(CHART, f"extraArgs={{--bcrypt-cost=4}},{create_secrets()}")
    release.scale(3)
    release.wait_for_members(3)
    first, stop = release.pods[0], threading.Event()
    assert "Authentication Status: true" in first.exec("etcdctl", "auth", "status")
    assert "authentication failed" in error_of(lambda: first.exec("etcdctl", "auth", "status", ETCDCTL_PASSWORD="other"))
    passed("three members run with TLS and authentication")
    with ThreadPoolExecutor() as threads:
        puts = threads.submit(write, first, stop)
        try:
            operate(release)
        finally:
            stop.set()
    assert len(first.exec("etcdctl", "get", "k", "--prefix", "--keys-only").split()) == puts.result()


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
