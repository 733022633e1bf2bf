"""The environment and the fixtures that all tests share."""

import gc
import os
import sys
from contextlib import ExitStack, contextmanager
from inspect import unwrap
from unittest.mock import patch

import pytest
from hypothesis import HealthCheck, given, settings, strategies

from lastgood import testing
from tests.waiting import PATIENT_ENVIRON

pytest_plugins = ["tests.logged_defects", "tests.tiers", "tests.workers"]

# Every process that a test starts inherits this environment. Only pip needs the system's CA certificates, and loading
# them would cost each of thousands of nodes and commands a tenth of a second.
if os.path.isfile(os.environ.get("SSL_CERT_FILE", "")):
    os.environ.setdefault("PIP_CERT", os.environ["SSL_CERT_FILE"])
os.environ["SSL_CERT_FILE"] = os.devnull
# S3 clients must not request credentials from a cloud's instance metadata service.
os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
# Tests fork, which is unsafe once NumPy has started threads.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

# Results must not depend on chance or on the speed of the machine, so by default every run uses the same examples.
settings.register_profile("random", print_blob=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("same", settings.get_profile("random"), derandomize=True)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "same"))


@pytest.fixture(scope="module")
def lastgood_cluster(tmp_path_factory):
    """The SDK's fixture, with long election timeouts and for one file only, because idle nodes use CPU time."""
    with ExitStack() as stack:
        with patch.dict(os.environ, PATIENT_ENVIRON):
            cluster = stack.enter_context(contextmanager(unwrap(testing.lastgood_cluster))(tmp_path_factory))
        yield cluster


@pytest.fixture(scope="module")
def lastgood_store(lastgood_cluster):
    yield from unwrap(testing.lastgood_store)(lastgood_cluster)


@pytest.fixture(scope="session")
def initialized_hypothesis():
    """Hypothesis checks during its first test that its random generator has a referrer. From Python 3.14 on, that check
    fails once `gc.freeze` has hidden the referrer."""
    given(strategies.none())(lambda _example: None)()


@pytest.fixture(scope="module", autouse=True)
def freeze_existing_objects(initialized_hypothesis):
    """Simulated nodes collect garbage at every restart, which would otherwise scan all objects of earlier files."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def close_archives():
    yield
    archives = sys.modules.get("tests.archives")  # importing it would load the server, which the SDK's tests may lack
    while archives and archives.CONNECTIONS:
        archives.CONNECTIONS.pop().close()
