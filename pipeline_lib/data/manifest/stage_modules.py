"""List the modules in the manifest stage's fingerprint."""

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.formats import FORMATS
from pipeline_lib.config.plugin_registry import plugin_modules

# Only names: the fingerprint of a manifest covers the importer that it uses.
SHAPES_NO_ARTIFACT = True


def manifest_modules(dataset: DatasetConfig) -> list[str]:
    """Return the stage's module and, unless the dataset is a subset of another, its format's importer."""
    if dataset.subset_of is not None:
        return ["pipeline_lib.data.manifest.subsets"]
    return [
        "pipeline_lib.data.manifest.build",
        FORMATS[dataset.format].module,
        *plugin_modules("dataset", dataset.format),
    ]
