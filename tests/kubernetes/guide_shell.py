"""A reader's shell, which runs the commands of a guide in one scenario's namespace."""

import os
import re
import shutil

import guide_steps
from images import CHECKOUT
from namespace import Namespace
from shell import Failure, run


def section_blocks(guide: str, heading: str, language: str) -> list[str]:
    return blocks_under(heading, language, guide_steps.page(guide))


def blocks_under(heading: str, language: str, page: str) -> list[str]:
    """Returns the code blocks between this heading and the next one."""
    for section in re.split(r"^##+ ", page, flags=re.M):
        if section.startswith(f"{heading}\n"):
            return re.findall(rf"^```{language}\n(.*?)^```", section, re.M | re.S)
    raise Failure(f"A page no longer has the section `{heading}`. Update tests/kubernetes.")


def pushed_image() -> str:
    """Returns the name under which the reader has pushed quotum's image."""
    [image] = re.findall(r"docker push (\S+)", guide_steps.page("kubernetes"))
    return image


class GuideShell:
    """Its folder has a copy of deploy/, `quotum` is on its PATH, and its kubeconfig selects the namespace."""

    def __init__(self, namespace: Namespace) -> None:
        self.folder = namespace.folder
        shutil.copytree(CHECKOUT / "deploy", self.folder / "deploy")

        home = namespace.cluster.state / f"{namespace.name}-home"
        home.mkdir()
        (home / "quotum").symlink_to(namespace.cluster.images.quotum)

        kubeconfig = shutil.copy(os.environ["KUBECONFIG"], home)
        run("kubectl", "--kubeconfig", kubeconfig, "config", "set-context", "--current", "--namespace", namespace.name)
        self._variables = [f"KUBECONFIG={kubeconfig}", f"PATH={home}:{os.environ['PATH']}"]

    def expect_failure(self, commands: str, message: str) -> str:
        """Returns the output of commands that must fail with this message."""
        output = self.run(f"if ({commands.strip()}) 2>&1; then echo 'It must fail.' >&2; exit 1; fi")
        if message not in output:
            raise Failure(f"`{commands}` failed without `{message}`: {output}")
        return output

    def run(self, commands: str) -> str:
        """Returns the output, and adds it to commands.txt. Raises Failure at the first command that fails."""
        output = run("env", "--chdir", self.folder, *self._variables, "bash", "-eo", "pipefail", "-c", commands)

        with (self.folder / "commands.txt").open("a") as transcript:
            transcript.write(f"{commands}\n{output}\n\n")
        return output
