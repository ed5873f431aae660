"""python3 -m kubelet FOLDER PART: runs one part of `cargo x kubelet`. `../run` starts it in namespaces of its own."""

import os
import subprocess
import sys
import traceback

from . import chart, cluster, kubeadm

DIAGNOSIS = """kubectl get pods,pvc,jobs -A -owide; kubectl get events | tail -20
for pod in $(kubectl get pods -oname); do echo $pod; kubectl logs --tail=12 $pod; done; tail -n 5 *.log */migrate.log"""


def shell():
    cluster.start(control_planes=1, stores_in_etcd=False)
    cluster.add_volumes()
    print("kubectl and helm reach the cluster, the registry is `localhost`, and `ssh root@10.77.0.11 COMMAND` runs on the first node.")
    print("The cluster ends with this shell.")
    subprocess.run(["bash"], cwd=cluster.ROOT)


os.chdir(sys.argv[1])
try:
    {"chart": chart.main, "kubeadm": kubeadm.main, "shell": shell}[sys.argv[2]]()
except Exception:
    subprocess.run(["timeout", "60", "bash", "-c", f"({DIAGNOSIS}) 2>&1 | cut -c1-500"])
    traceback.print_exc()
    sys.exit(1)
