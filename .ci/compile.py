"""Compiles the C modules for a wheel or an editable installation, if a compiler is available.

Without a C compiler or Python's headers, the package uses the same functions in Python.
hatchling calls this when it builds, see pyproject.toml. `CC=false` leaves the compiled modules out.
It also puts the modules of `tasks/compat/celery_names/` at their import paths in a wheel, and adds
`ANCHOR`.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sysconfig
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from packaging.tags import sys_tags

MODULES = {
    "nodes/leveret/amqp/fields.c": "leveret/amqp/_fields.abi3.so",
    "nodes/leveret/amqp/messages.c": "leveret/amqp/_messages.abi3.so",
    "nodes/leveret/protocols/stream/entries.c": "leveret/protocols/stream/_entries.abi3.so",
}
CELERY_NAMES = "nodes/leveret/tasks/compat/celery_names"
ANCHOR = "_leveret_wheel.py"
ANCHOR_TEXT = '''"""Shows pytest the top level of Leveret's wheel. Nothing imports this module.

pytest rewrites the top-level modules of each distribution with a plugin. If it finds only a
namespace package, it takes its children, and so a project's own `tasks`, `client` or `__main__`.
"""
'''


class Compile(BuildHookInterface):
    """Adds the compiled modules to the build."""

    def initialize(self, version: str, build_data: dict[str, object]) -> None:
        """Compile the modules, and set the wheel's platform tag."""
        self._folder = TemporaryDirectory()
        is_editable = version == "editable"
        compiled = {}
        for source, name in MODULES.items():
            module = Path(self.root, "nodes" if is_editable else self._folder.name, name)
            module.parent.mkdir(parents=True, exist_ok=True)
            module.unlink(missing_ok=True)
            command = [*shlex.split(os.environ.get("CC", "cc")), "-O2", "-shared", "-fPIC"]
            command += ["-I", sysconfig.get_path("include"), source, "-o", str(module)]
            with suppress(OSError, subprocess.CalledProcessError):
                subprocess.run(command, cwd=self.root, capture_output=True, check=True)
                compiled[str(module)] = name
        if is_editable:
            return
        names = Path(self.root, CELERY_NAMES)
        moved = {
            str(file): f"leveret/tasks/{file.relative_to(names).as_posix()}"
            for file in sorted(names.rglob("*.py"))
        }
        anchor = Path(self._folder.name, ANCHOR)
        anchor.write_text(ANCHOR_TEXT, encoding="utf-8")
        build_data["force_include"] = compiled | moved | {str(anchor): ANCHOR}
        if compiled:
            # The modules use only symbols that glibc 2.17 already has.
            platforms = [tag.platform for tag in sys_tags()]
            platform = next((p for p in platforms if p.startswith("manylinux_2_17_")), platforms[0])
            build_data["tag"] = f"cp311-abi3-{platform}"
            build_data["pure_python"] = False

    def finalize(self, version: str, build_data: dict[str, object], artifact_path: str) -> None:
        """Delete the temporary build folder."""
        self._folder.cleanup()
