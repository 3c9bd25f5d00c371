"""Dispatch from a dataset's format to its importer."""

import csv
import importlib

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.formats import FORMATS
from pipeline_lib.data.datasets.annotation_files import DOCUMENT
from pipeline_lib.data.manifest.schema import Listing
from pipeline_lib.utils.errors import UserError


def read_listing(dataset: DatasetConfig) -> Listing:
    """Read a dataset's annotations with the importer for its ``format``. Raise ``UserError`` if they are malformed."""
    format = FORMATS[dataset.format]
    module, _, function = (format.importer or "").partition(":")
    read = getattr(importlib.import_module(module), function)
    try:
        listing: Listing = read(dataset)
        return listing
    except (OSError, UnicodeDecodeError, csv.Error) as error:
        files = ", ".join(str(path) for path in dataset.annotations.values() if path)
        raise UserError(
            f"{files or ', '.join(dataset.videos)} cannot be read as {dataset.format} ({error}); {DOCUMENT} shows the "
            "format."
        ) from error
