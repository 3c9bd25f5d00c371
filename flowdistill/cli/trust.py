"""Approve the plug-ins and links with which a run reaches beyond its own folder."""

from pathlib import Path
from typing import Annotated

import typer

from flowdistill.cli.common import confirm
from pipeline_lib.utils.errors import UserError, first_few


def trust(
    run: Annotated[Path, typer.Argument(help="An output folder of `fit` or `distill`.")],
    yes: Annotated[bool, typer.Option("--yes", help="Approve the listed items without asking.")] = False,
) -> None:
    """Allow a run from somebody else to execute its plug-ins and to write through its links.

    The command lists what the run asks for. An approval applies only on this machine, and ends if the code changes.
    """
    from flowdistill.runs import trust as permissions
    from flowdistill.runs.distill_folder import DistillFolder
    from flowdistill.runs.options import stored_plugins

    if not run.is_dir():
        raise UserError(f"{run} is not a folder.")
    distilled = DistillFolder.find(run)
    sources = distilled.plugins if distilled else stored_plugins(run)
    plugins = [source for source in sources if not permissions.may_import(source)]
    links = permissions.untrusted_links(run)
    if not (plugins or links):
        print(f"{run} needs no approval.")
        return

    # The names are quoted with escapes, because control characters could hide a line in the terminal.
    print(f"{run} asks for permission to:")
    for source in plugins:
        print(f"- run the plug-in {source!r}, which can do anything that you can")
        neighbors = [repr(str(file)) for file in permissions.plugin_code(source) if not file.samefile(source)]
        if neighbors:
            print(f"  and run the code next to it: {first_few(neighbors, 20)}")
    for link, target in links.items():
        print(f"- write and delete files in {str(target)!r}, through the link {str(link)!r}")

    if not yes and not confirm("Allow this?"):
        raise UserError("Nothing was approved. To approve these items, run the same command with --yes.")
    for source in plugins:
        permissions.trust_code(source)
    for link in links:
        permissions.trust_link(link)
    print("Approved.")
