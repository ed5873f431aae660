"""Takes the chart through docs/operating/containers.md, through operators' mistakes, and through a random sequence of steps."""

import base64
import os
import random
import re
import time
from pathlib import Path

from containers import HOST, ROOT, background, error_of, eventually, passed, require, run

from . import cluster
from .cluster import get
from .guide import Guide
from .release import Writer, evict, in_any_pod, members, node_of, replicas, revision, settle, upgrade, wait_for_log

SECURE = "Install with TLS, authentication and backups"
ENCRYPT = "Encrypt the backups"
SCALE = "Scale and roll back"
RECOVER = "Recover from the loss of a majority"
RANDOM_ROUNDS = int(os.environ.get("METASTORE_TEST_ROUNDS", 10))
[ENDPOINT] = re.findall(r"Clients connect to `(.*?)`", (ROOT / "docs/operating/containers.md").read_text())


def scale(guide, writer):
    first = settle()
    guide.run(SCALE, REPLICAS=5)
    guide.run(SCALE, REPLICAS=3)
    assert members() == first, "Helm has returned while the leaving pods were members"
    node = node_of(1)
    run("kubectl", "drain", node, "--pod-selector=statefulset.kubernetes.io/pod-name=metastore-1")
    writer.expect("a node was drained right after scaling from 5 to 3")

    error_of(lambda: guide.run(SCALE, REPLICAS=2))
    assert "metastore-1 is not a working voter" in run("kubectl", "logs", "job/metastore-scale")
    assert replicas() == 3 and members() == first
    writer.expect("scaling down was refused while a pod that stays was down")

    # A deletion ignores the budget, so only the pod's hook can keep the quorum.
    run("kubectl", "delete", "pod", "metastore-2", "--wait=false")
    time.sleep(25)
    assert "deletionTimestamp" in get("pod", "metastore-2")["metadata"], "the pod has not waited"
    run("kubectl", "uncordon", node)
    assert settle() == first
    writer.expect("a deleted pod has waited for the one that was down")

    guide.run(SCALE, REPLICAS=1)
    single = revision()
    guide.run(SCALE, REPLICAS=3)
    guide.run(SCALE, 1, REVISION=single)
    assert list(members()) == ["metastore-0"]
    guide.run(SCALE, 1, REVISION=single + 1)
    writer.expect("3 replicas were scaled and rolled back to 1, and back to 3")


def expect_refused_recovery(values):
    error_of(lambda: upgrade(values))
    assert "the cluster has a quorum" in run("kubectl", "logs", "job/metastore-recover")


def make_mistakes(guide, writer):
    before = settle()
    for values, reason in [("tls.secretName=tls", "cannot be turned on"), ("clusterDomain=other", "cannot be changed")]:
        assert reason in error_of(lambda: upgrade(values))
    for values in ["recovery.forceNewClusterFrom=1", "recovery.restore=true,backup.url=s3://bucket/none"]:
        expect_refused_recovery(values)
    writer.expect("changes of TLS and recoveries were refused")

    for count in [1, 3]:
        run("kubectl", "scale", "statefulset/metastore", f"--replicas={count}")
        run("kubectl", "wait", "statefulset/metastore", f"--for=jsonpath={{.status.replicas}}={count}", "--timeout=100s")
    assert settle() == before
    upgrade("replicas=4", "--force-conflicts")
    guide.run(SCALE, REPLICAS=3)
    writer.expect("kubectl scale has removed nobody", needs_quorum=False)

    guide.run("Uninstall")
    guide.run("Helm")
    assert settle() == before


def take_random_steps(guide, writer):
    """Within a round no step waits for the one before. A round begins with a healthy cluster, so it may lose a volume then."""
    seed = int(os.environ.get("METASTORE_TEST_SEED", random.randrange(1 << 32)))
    print(f"METASTORE_TEST_SEED={seed}")
    draw, revisions = random.Random(seed), [revision()]
    for _ in range(RANDOM_ROUNDS):
        steps, fewest = [], replicas()
        if fewest >= 3 and draw.random() < 0.5:
            pod = draw.randrange(fewest)
            guide.run("Replace a volume", N=pod)
            steps.append(f"lose {pod}")
        for step in draw.choices(["scale", "rollback", "evict", "restart"], [3, 2, 4, 1], k=4):
            if step == "scale":
                upgrade(f"replicas={draw.choice([1, 2, 3, 3, 3, 3, 4, 4, 5, 5, 5])}")
            elif step == "rollback":
                run("helm", "rollback", "metastore", draw.choice(revisions[-8:]), timeout=400)
            elif step == "restart":
                run("kubectl", "rollout", "restart", "statefulset/metastore")
            else:
                pod = draw.randrange(replicas())
                steps.append(f"evict {pod}" if evict(pod) else f"(evict {pod})")
                continue
            revisions, fewest = sorted({*revisions, revision()}), min(fewest, replicas())
            steps.append(f"{step} {replicas()}")
        settle()
        writer.expect(", ".join(steps), needs_quorum=fewest >= 3)


def reuse_claims(guide):
    """The claim of pod 3 outlives its cluster."""
    guide.run(SCALE, REPLICAS=4)
    guide.run("Uninstall")
    assert "not for an install" in error_of(lambda: run("helm", "install", "metastore", ROOT / "contrib/chart", "--set=recovery.forceNewClusterFrom=3,replicas=4"))
    run("kubectl", "delete", "pvc", *(f"data-metastore-{it}" for it in range(3)))
    assert "data-metastore-3 is left" in guide.run("Helm")
    upgrade("replicas=4")
    wait_for_log(3, "delete the pod's volume claim")
    guide.run("Replace a volume", N=3)
    settle()
    passed("the claim of an earlier cluster was replaced as the pod's log says")


def add_authentication(guide):
    guide.run("Turn on authentication later", PASSWORD="later")
    assert "Authentication Status: true" in in_any_pod("etcdctl", "auth", "status")
    error_of(lambda: upgrade("replicas=3,auth.rootPasswordSecret="))
    assert "Set auth.rootPasswordSecret" in run("kubectl", "logs", "job/metastore-scale")
    run("kubectl", "delete", "secret/metastore-root", "job/metastore-scale")
    guide.run("Uninstall")
    guide.run("Uninstall", 1)
    assert not get("pvc")["items"]
    passed("authentication was turned on later, and the release was deleted")


def secret_file(name, key):
    return base64.b64decode(get("secret", name)["data"][key])


def start_services(guide):
    run("kubectl", "apply", "--server-side", "-f", os.environ["CERT_MANAGER_DEFINITIONS"])
    background("cert-manager", "cert-manager")
    Path("s3/bucket").mkdir(parents=True)
    background("s3", "rclone", "serve", "s3", "s3", f"--addr={HOST}:9000", "--auth-key=test-id,test-secret")
    variables = f"AWS_ACCESS_KEY_ID=test-id\nAWS_SECRET_ACCESS_KEY=test-secret\nAWS_ENDPOINT_URL=http://{HOST}:9000\nAWS_ALLOW_HTTP=true\n"
    (guide.folder / "aws.env").write_text(variables)


def root_writer(password):
    return Writer(ENDPOINT, ETCDCTL_CACERT="ca.crt", ETCDCTL_USER="root", ETCDCTL_PASSWORD=password)


def install_securely(guide):
    guide.run(SECURE)
    Path("ca.crt").write_bytes(eventually(lambda: secret_file("metastore-ca", "ca.crt")))
    # The service would hide a pod that is not ready yet.
    stranger = Writer("metastore-0.metastore-members.default.svc.cluster.local:2379", ETCDCTL_CACERT="ca.crt")
    guide.run(SECURE, 1, PASSWORD="first", BUCKET="bucket")
    eventually(lambda: run("grep", "user name is empty", stranger.log))
    stranger.stop()
    assert not stranger.versions and '"revision":1,' in in_any_pod("etcdctl", "get", "k", "-wjson")
    passed("the cluster has served nobody without a password")

    # A hook that cannot log in must not take that for a lost quorum.
    run("kubectl", "create", "secret", "generic", "wrong", "--from-literal=password=wrong")
    expect_refused_recovery("recovery.forceNewClusterFrom=1,auth.rootPasswordSecret=wrong")
    guide.run("Change the root password", PASSWORD="second")
    writer = root_writer("second")
    writer.expect("the password was changed")
    run("age-keygen", "-o", guide.folder / "identity.txt")
    (guide.folder / "hmac.key").write_text(os.urandom(32).hex())
    guide.run(ENCRYPT)
    wait_for_log(0, '"encrypted":true')
    assert "cannot be changed" in error_of(lambda: upgrade("tls.issuerRef.name=self-signed"))
    assert "another ca.crt" in error_of(lambda: upgrade("tls.secretName=metastore-root"))
    for name, secret in [("metastore-ca", "metastore-ca"), ("metastore", "metastore-tls")]:
        before = secret_file(secret, "ca.crt")
        # This is the condition that `cmctl renew` sets.
        issuing = '[{"op": "add", "path": "/status/conditions/-", "value": {"type": "Issuing", "status": "True"}}]'
        run("kubectl", "patch", "certificate", name, "--subresource=status", "--type=json", "-p", issuing)
        eventually(lambda: require(secret_file(secret, "ca.crt") != before, f"{name} is not renewed"))
    # The new pod has the renewed CA and certificate at once, and the others only later.
    guide.run("Replace a volume", N=1)
    guide.run(SCALE, REPLICAS=4)
    guide.run(SCALE, REPLICAS=3)
    writer.expect("the CA and the certificate were renewed, a volume was replaced, and the cluster was scaled")
    return writer


def lose_volumes(numbers):
    run("kubectl", "delete", "pvc", "--wait=false", *(f"data-metastore-{it}" for it in numbers))
    run("kubectl", "delete", "pod", "--now", *(f"metastore-{it}" for it in numbers))


def recover(guide, earlier):
    # A recovery may give up the last writes, so they stop until every member and a backup have them.
    earlier.stop()
    time.sleep(15)

    def check(what):
        settle()
        writer = root_writer("second")
        writer.versions |= earlier.versions
        writer.expect(what, needs_quorum=False)
        writer.stop()
        time.sleep(15)
        return writer

    lose_volumes([0, 2])
    wait_for_log(0, "recovery.forceNewClusterFrom")
    upgrade("recovery.forceNewClusterFrom=0")
    run("kubectl", "delete", "pod", "metastore-0")
    wait_for_log(0, "force a member that has data", "force")
    error_of(lambda: upgrade("recovery.forceNewClusterFrom=-1,replicas=1"))
    assert "no member serves" in run("kubectl", "logs", "job/metastore-scale")
    guide.run(RECOVER, N=1)
    assert replicas() == 3 and "initContainers" not in get("pod", "metastore-1")["spec"]
    before, deployed = settle(), revision()
    error_of(lambda: run("helm", "rollback", "metastore"))
    assert "has a recovery value" in run("kubectl", "logs", "job/metastore-repeat-recovery") and settle() == before
    assert "another operation" in error_of(lambda: upgrade("replicas=3")), "Helm no longer needs the guide's advice"
    guide.run(SCALE, 1, REVISION=deployed)
    earlier = check("the survivor was forced, and a rollback to that was refused")

    lose_volumes(range(3))
    wait_for_log(0, "recovery.restore")
    guide.run(ENCRYPT, 1)
    assert "metastore-restore" in error_of(lambda: guide.run(RECOVER, 1))
    series = re.findall(r"--series (\w{16})", run("kubectl", "logs", "-l", "job-name", "--tail=-1"))
    guide.run(RECOVER, 2, SERIES=series[-1])
    guide.run(RECOVER, 3)
    check("the backups were restored")


def main():
    cluster.start(control_planes=1, stores_in_etcd=False)
    cluster.add_volumes()
    passed("Kubernetes runs")
    guide = Guide("containers.md", "Helm")
    (guide.folder / "contrib").symlink_to(ROOT / "contrib")
    guide.run("Helm", REGISTRY="localhost")
    writer = Writer(ENDPOINT)
    writer.expect("the chart is installed")
    scale(guide, writer)
    make_mistakes(guide, writer)
    # The service has a new address now, which a client looks up only after its connection has timed out.
    writer.expect("an uninstall has removed nobody", needs_quorum=False)
    take_random_steps(guide, writer)
    writer.stop()
    reuse_claims(guide)
    add_authentication(guide)
    start_services(guide)
    recover(guide, install_securely(guide))
    guide.check_all_were_run()
