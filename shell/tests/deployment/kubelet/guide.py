"""Runs the commands of a page under docs/operating/, all in one bash session as a reader would."""

import re
import select
import shlex
import subprocess
from pathlib import Path

from containers import ROOT

TIMEOUT = 420


class Guide:
    def __init__(self, page, first_heading):
        """Takes the `sh` blocks from that heading on. Each is known by its heading and its number below that."""
        text = (ROOT / "docs/operating" / page).read_text()
        self.blocks, self.shell, self.variables = {}, None, {}
        for title, block in re.findall(r"^#+ ([^\n]*)|^```sh\n(.*?)^```", text[text.index(f"# {first_heading}\n") :], re.M | re.S):
            if title:
                heading, number = title, 0
            else:
                self.blocks[heading, number], number = block, number + 1
        self.unused = set(self.blocks)
        self.folder = Path(page).with_suffix("").resolve()
        self.folder.mkdir(exist_ok=True)

    def run(self, heading, number=0, **variables):
        """Returns the output. The variables stay set. If a command fails, this raises an AssertionError and the session ends."""
        self.unused.discard((heading, number))
        self.variables |= variables
        if not self.shell or self.shell.poll() is not None:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
            self.shell = subprocess.Popen(["bash", "-e", "-o", "pipefail"], cwd=self.folder, **pipes)
        settings = "".join(f"{name}={shlex.quote(str(value))}\n" for name, value in self.variables.items())
        script, log = self.folder.with_suffix(".sh"), self.folder.with_suffix(".log")
        script.write_text(settings + self.blocks[heading, number])
        self.shell.stdin.write(f"source {script} </dev/null >{log} 2>&1\necho done\n")
        has_ended = select.select([self.shell.stdout], [], [], TIMEOUT)[0]
        if not has_ended or not self.shell.stdout.readline():
            self.shell.kill()
            self.shell.wait()
            raise AssertionError(f"{heading!r}, block {number}, has {'failed' if has_ended else 'not ended'}:\n{log.read_text()[-4000:]}")
        return log.read_text()

    def check_all_were_run(self):
        assert not self.unused, f"no test runs these blocks: {sorted(self.unused)}"
