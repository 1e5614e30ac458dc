"""Selects the environment variables that a site's tasks get, because an account's others may hold its passwords.

The runner starts with only these. Removing the others later would leave them in the memory that each task inherits.
"""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Iterable, Mapping

_SETTINGS = """
    HOME USER LOGNAME HOSTNAME PATH SHELL TERM TMPDIR TZ TZDIR LANG LANGUAGE LC_* NO_COLOR COLUMNS XDG_*
    PYTHON* VIRTUAL_ENV CONDA_PREFIX LD_* GLIBC_TUNABLES MALLOC_* *_MALLOC_CONF CC CXX CPATH LIBRARY_PATH JAVA_HOME
    SSL_CERT_* *_CA_BUNDLE HTTP_PROXY HTTPS_PROXY ALL_PROXY NO_PROXY *_TELEMETRY* *_OFFLINE DO_NOT_TRACK WANDB_MODE
    FEDFLEET_* FLWR_* GRPC_* OMP_* GOMP_* KMP_* MKL_* OPENBLAS_* ONEDNN_* NUMEXPR_* NUMBA_* NPY_* THP_* MPL*
    CUDA_* CUBLAS_* CUDNN_* NVIDIA_* NCCL_* GLOO_* ROCM_* ROCR_* HIP_* HSA_* MIOPEN_* ZE_* ONEAPI_* SYCL_*
    TORCH* PYTORCH_* TRITON_* XLA_* JAX_* KERAS_* HF_HOME HF_HUB_CACHE HF_HUB_DISABLE_* TOKENIZERS_PARALLELISM
    TF_CPP_* TF_CUDNN_* TF_DETERMINISTIC_OPS TF_ENABLE_* TF_FORCE_* TF_GPU_* TF_NUM_* TF_USE_* TF_XLA_*
"""
_SECRET_NAME = re.compile(r"TOKEN(?!IZER)|SECRET|PASS|PWD|KEY|CRED|AUTH")
_LOGIN_IN_ADDRESS = re.compile(r":[^/@]*@|//[^/]*@")

FIXED_HASHES = {"PYTHONHASHSEED": "0"}
"""Gives a set of strings one order in every process, so that sites agree on the columns or classes in one, and a Flower
app replays."""


def select(variables: Mapping[str, str], named: Iterable[str] = ()) -> dict[str, str]:
    """Return the settings of the system and the numerical libraries, and the variables that match a ``named`` pattern.

    Example:
        >>> select({"CUDA_HOME": "/opt/cuda", "PGPASSWORD": "x", "https_proxy": "me:x@proxy", "LAB": "3"}, ["LA*"])
        {'CUDA_HOME': '/opt/cuda', 'LAB': '3'}
    """
    return {name: value for name, value in variables.items() if _is_setting(name, value) or _matches(name, named)}


def _is_setting(name: str, value: str) -> bool:
    may_be_secret = _SECRET_NAME.search(name.upper()) or _LOGIN_IN_ADDRESS.search(value)
    return _matches(name.upper(), _SETTINGS.split()) and not may_be_secret


def _matches(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatch.fnmatchcase(name, pattern) for pattern in patterns)
