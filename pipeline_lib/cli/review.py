"""Label videos and correct labels in the browser."""

from pathlib import Path
from typing import Annotated

from typer import Argument, Option

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.cli import common
from pipeline_lib.utils.errors import UserError


def review(
    run: Annotated[Path, Argument(help="An output folder of `fit`.")],
    port: Annotated[int, Option(min=0, max=65535, help="Port on 127.0.0.1.", show_default="a free one")] = 0,
    browser: Annotated[bool, Option(help="Open the page in a browser.")] = True,
    output: Annotated[
        Path | None, common.output_option("Write the merged labels as a CSV, and do not start the page.")
    ] = None,
    select: Annotated[
        int | None, Option(min=1, metavar="N", help="With --output: write the N clips or spans to label next.")
    ] = None,
    check: Annotated[
        int | None, Option(min=1, metavar="N", help="With --output: write the N clips whose labels are most doubtful.")
    ] = None,
) -> None:
    """Label the videos that help the model most, correct wrong labels, and retrain, on a local web page."""
    from pipeline_lib.review.server import serve
    from pipeline_lib.review.session import Session

    common.reject_options("--output", port=output and port)
    common.reject_options("--select", check=select and check)
    if (select or check) and not output:
        raise UserError("--select and --check write a CSV. Name it with --output.")
    if output and output.exists():
        # It may well hold labels.
        raise UserError(f"{output} exists. Choose another --output, or delete it.")
    session = Session(run)
    if output is None:
        serve(session, port, browser)
        return
    write_bytes(output, session.selection(select, check) if select or check else session.merged_labels())
    print(f"Wrote {output}")
