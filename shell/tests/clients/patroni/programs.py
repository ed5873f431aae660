"""PostgreSQL refuses to run as root: then it and Patroni run as `nobody`, who must reach them."""

import glob
import os
import pwd
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import patroni

ROOT = os.geteuid() == 0


def account():
    """What Popen needs to change the user."""
    if not ROOT:
        return {}
    nobody = pwd.getpwnam("nobody")
    return {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}


def reachable(path):
    return not ROOT or all(folder.stat().st_mode & 0o001 for folder in path.parents)


def postgresql(folder):
    """The folder of PostgreSQL's programs. Without any, they are installed into `folder`."""
    installed = [shutil.which("postgres"), *glob.glob("/usr/lib/postgresql/*/bin/postgres")]
    for program in (Path(it).resolve() for it in installed if it):
        if reachable(program):
            return program.parent
    assert shutil.which("micromamba"), "install PostgreSQL's server, or micromamba"
    create = "micromamba create --yes --quiet --override-channels --channel conda-forge --prefix"
    subprocess.run([*create.split(), folder, "postgresql=17"], check=True)
    return folder / "bin"


def python(folder):
    """A Python that has Patroni, and its variables. What is out of reach is copied to `folder`."""
    program, packages = Path(sys.executable).resolve(), Path(patroni.__file__).resolve().parents[1]
    if not reachable(packages / "patroni"):
        packages = shutil.copytree(packages, folder / "packages")
    variables = {"PYTHONPATH": str(packages)}
    if not reachable(program):
        modules = Path(sysconfig.get_path("stdlib"))
        libraries = folder / modules.parent.name
        unused = shutil.ignore_patterns("site-packages", "test", "config-*", "*.opt-?.pyc")
        shutil.copytree(modules, libraries / modules.name, ignore=unused)
        for library in modules.parent.glob("libpython*.so.*"):
            shutil.copy(library, libraries)
        program = shutil.copy(program, folder)
        variables |= {"PYTHONHOME": str(folder), "LD_LIBRARY_PATH": str(libraries)}
    return program, variables
