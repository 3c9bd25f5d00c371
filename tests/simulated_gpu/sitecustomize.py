"""Install ``cpu_kernels`` in every Python process that imports torch, such as the jobs of a workflow."""

import importlib
import os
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
        # A process without a GPU computes on the CPU anyway, and TorchScript's tracer fails under our dispatch mode.
        if os.environ.get("CUDA_VISIBLE_DEVICES") != "":
            importlib.import_module("simulated_gpu.cpu_kernels").install()


sys.meta_path.insert(0, TorchWithCpuKernels)
