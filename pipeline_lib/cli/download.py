"""``flowdistill download``: fetch the videos of a dataset."""

import argparse
import json
import signal
import sys
import threading
from pathlib import Path

from pipeline_lib.orchestration.by_name import add_configuration_arguments, plan_of

HELP = "fetch a dataset's videos from mirrors, tar archives or YouTube (optional)"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", nargs="?", help="a key under `downloads` of the configuration")
    add_configuration_arguments(parser)
    parser.add_argument("--specification", help="the resolved specification as JSON, as the rule passes it")
    parser.add_argument("--output", type=Path, help="the summary (default: below the configuration's output root)")
    parser.add_argument("--retry-failed", action="store_true", help="try again what failed in earlier runs")


def run(options: argparse.Namespace) -> int:
    from pipeline_lib.config.job_specs import DownloadSpec
    from pipeline_lib.data.download.stage import run_download
    from pipeline_lib.data.video.ffmpeg import ffmpeg_executable
    from pipeline_lib.utils.errors import UserError

    if options.specification is not None:
        if options.output is None:
            raise UserError("--specification needs --output, the path of the summary.")
        specification = DownloadSpec.model_validate_json(options.specification)
        output = options.output
    else:
        from pipeline_lib.config.errors import nearest

        plan = plan_of(options)
        configuration = plan.configuration
        if options.name not in configuration.downloads:
            known = list(configuration.downloads)
            asked = "Which download?" if options.name is None else f"downloads.{options.name}: there is no such key."
            raise UserError(
                f"{asked} "
                + (nearest(options.name or "", known) if known else "docs/download.md says what to write there.")
            )
        specification = DownloadSpec(name=options.name, download=configuration.downloads[options.name])
        output = options.output or plan.layout.download_summary(options.name)

    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    summary = run_download(
        specification.name, specification.download, output, ffmpeg_executable, options.retry_failed, stop
    )
    counts = {key: summary[key] for key in ("items", "done", "failed", "causes")}
    print(json.dumps(counts, indent=2, ensure_ascii=False), file=sys.stderr)
    again = f"flowdistill download {specification.name} --retry-failed, with the same --configfile"
    if summary["failed"] and not summary["done"]:
        cause = max(summary["causes"], key=summary["causes"].__getitem__)
        raise UserError(
            f"download {specification.name}: none of {summary['items']} items could be fetched. Most often: {cause}. "
            f"Later runs do not try them again, but this does: {again}"
        )
    if summary["failed"]:
        print(f"{output} lists what failed. Once more: {again}", file=sys.stderr)
    return 0
