"""A real API server, and a stand-in for the controllers and the kubelet that runs what Helm has stored there.

It is enough for the short round of CI, which needs no control groups. `kubelet/` has the tests under real kubelets.
"""

import base64
import json
import os
import re
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

from containers import ACCOUNT, HOST, Container, background, eventually, run, set_names, volume

DOMAIN = "metastore-members.default.svc.cluster.local"
SERVICE = "metastore.default.svc"


def start_api_server():
    """It stores its objects in MetaStore too, and warns of pods that the restricted policy would refuse."""
    background("store", "image/usr/local/bin/etcd", "--unsafe-no-fsync")
    run("openssl", "genrsa", "-out", "accounts.key")
    Path("tokens").write_text("secret,admin,1,system:masters\n")
    flags = f"""--etcd-servers=http://127.0.0.1:2379 --cert-dir=api --token-auth-file=tokens --advertise-address={HOST}
        --authorization-mode=RBAC --service-cluster-ip-range=10.78.0.0/24 --service-account-issuer=test --service-account-key-file=accounts.key
        --service-account-signing-key-file=accounts.key"""
    background("api", "kube-apiserver", *flags.split())
    os.environ |= {"KUBECONFIG": str(Path("kubeconfig").resolve()), "HOME": os.getcwd(), "NO_PROXY": "*"}
    for words in [
        "set-cluster test --server=https://127.0.0.1:6443 --insecure-skip-tls-verify",
        "set-credentials admin --token=secret",
        "set-context test --cluster=test --user=admin",
        "use-context test",
    ]:
        run("kubectl", "config", *words.split())
    eventually(lambda: run("kubectl", "label", "namespace", "default", "pod-security.kubernetes.io/warn=restricted"))


def define_resource(group, kind):
    """The definition has no schema, so only the metadata of such objects are validated."""
    plural, schema = f"{kind.lower()}s", {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}
    definition = {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{group}"},
        "spec": {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}, "versions": [version]},
    }
    run("kubectl", "create", "-f-", input=json.dumps(definition))


def get(*words):
    return json.loads(run("kubectl", "get", *words, "-ojson"))


def secret(name):
    return {key: base64.b64decode(value).decode() for key, value in get("secret", name)["data"].items()}


def project(source):
    """Writes the current files of a pod's volume, and returns its directory."""
    if "persistentVolumeClaim" in source:
        return volume(source["persistentVolumeClaim"]["claimName"])
    files = secret(source["secret"]["secretName"]) if "secret" in source else get("cm", source["configMap"]["name"])["data"]
    folder = volume(source["name"])
    for name, text in files.items():
        (folder / "new").write_text(text)
        (folder / "new").replace(folder / name)
    return folder


def account(name):
    folder = volume("account")
    (folder / "token").write_text(run("kubectl", "create", "token", name).strip())
    (folder / "ca.crt").write_text(Path("api/apiserver.crt").read_text())
    (folder / "namespace").write_text("default")
    return folder


class Pod(Container):
    def __init__(self, name, spec):
        [self.spec], variables = spec["containers"], {}

        def expand(text):
            return re.sub(r"\$\((\w+)\)", lambda it: variables[it[1]], text)

        for source in self.spec.get("envFrom", []):
            variables |= secret(source["secretRef"]["name"])
        for it in self.spec.get("env", []):
            match it.get("valueFrom"):
                case {"secretKeyRef": reference}:
                    variables[it["name"]] = secret(reference["name"])[reference["key"]]
                case {"fieldRef": {"fieldPath": "metadata.name"}}:
                    variables[it["name"]] = name
                case _:
                    variables[it["name"]] = expand(it["value"])
        volumes = {"data": volume(f"data-{name}")} | {it["name"]: project(it) for it in spec["volumes"]}
        mounts = {it["mountPath"]: volumes[it["name"]] for it in self.spec["volumeMounts"]}
        if spec.get("automountServiceAccountToken", True):
            mounts[ACCOUNT] = account(spec["serviceAccountName"])
            variables |= {"KUBERNETES_SERVICE_HOST": HOST, "KUBERNETES_SERVICE_PORT": "6443"}
        super().__init__(name, spec["securityContext"]["runAsUser"], variables, mounts)
        self.command = [expand(it) for it in self.spec["command"] + self.spec["args"]]

    def probe(self):
        for kind in ["startupProbe", "livenessProbe", "readinessProbe"]:
            probe = self.spec[kind]["httpGet"]
            [port] = [it["containerPort"] for it in self.spec["ports"] if it["name"] == probe["port"]]
            try:
                build_opener(ProxyHandler({})).open(f"http://{self.address}:{port}{probe['path']}", timeout=5).close()
            except OSError as error:
                log = run("tail", "-n", "10", f"{self.name}.log")
                raise AssertionError(f"the {kind} of {self.name} (exit code {self.process.poll()}): {error}\n{log}") from None


class Release:
    """The chart, installed under the name metastore."""

    def __init__(self, chart, values):
        self.chart, self.values, self.pods = chart, values, {}

    def helm(self, *words):
        """Runs Helm and its hook, and then deletes and creates pods."""
        with ThreadPoolExecutor() as threads:
            helm = threads.submit(run, "helm", *words)
            if self.pods:
                self.run_hook(threads)
            helm.result()
        self.reconcile()

    def scale(self, replicas):
        self.helm("upgrade", "--install", "metastore", self.chart, f"--set={self.values},replicas={replicas}")

    def run_hook(self, threads):
        pod = Pod("hook", eventually(lambda: get("job", "metastore-scale"))["spec"]["template"]["spec"])
        hook = threads.submit(pod.exec, *pod.command)
        while wait([hook], 1).not_done:
            project({"name": "config", "configMap": {"name": "metastore"}})
        hook.result()
        time = "2026-01-01T00:00:00Z"
        conditions = [{"type": it, "status": "True"} for it in ["SuccessCriteriaMet", "Complete"]]
        status = {"status": {"conditions": conditions, "startTime": time, "completionTime": time, "succeeded": 1}}
        run("kubectl", "patch", "job", "metastore-scale", "--subresource=status", "--type=merge", "-p", json.dumps(status))

    def reconcile(self):
        spec = get("statefulset", "metastore")["spec"]
        template, wanted = spec["template"]["spec"], set(range(spec["replicas"]))
        for number in set(self.pods) - wanted:
            self.delete(number)
        for source in template["volumes"]:
            project(source)
        for number in wanted - set(self.pods):
            pod = self.pods[number] = Pod(f"metastore-{number}", template)
            pod.start(pod.command)
        self.update_names()

    def delete(self, number):
        pod = self.pods.pop(number)
        pod.exec(*pod.spec["lifecycle"]["preStop"]["exec"]["command"])
        pod.stop()
        self.update_names()

    def update_names(self):
        set_names((name, pod.address) for pod in self.pods.values() for name in [f"{pod.name}.{DOMAIN}", SERVICE])

    def wait_for_members(self, count):
        """Returns the ids of the members, once that many pods are ready and no other member is left."""

        def check():
            pods = [self.pods[it] for it in sorted(self.pods)[:count]]
            for pod in pods:
                pod.probe()
            members = json.loads(pods[0].exec("metastore", "status", "-wjson"))["members"]
            assert [it["name"] for it in members] == [it.name for it in pods], members
            assert all(it["role"] in ["leader", "follower"] for it in members), members
            return [it["id"] for it in members]

        return eventually(check)
