"""Install ``cpu_kernels`` in every Python process that imports torch, such as the jobs of a workflow."""

import importlib
import sys
from importlib.machinery import PathFinder, SourceFileLoader


class TorchWithCpuKernels(SourceFileLoader):
    @classmethod
    def find_spec(cls, name, path, target=None):
        if spec := PathFinder.find_spec(name) if name == "torch" else None:
            spec.loader = cls(name, spec.origin)
        return spec

    def exec_module(self, module):
        super().exec_module(module)
        importlib.import_module("simulated_gpu.cpu_kernels").install()


sys.meta_path.insert(0, TorchWithCpuKernels)
