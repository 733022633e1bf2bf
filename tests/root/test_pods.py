"""Nodes under the conditions of Kubernetes, with the settings of deploy/kubernetes."""

import pytest

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_pods_rejoin_with_new_addresses(inside):
    inside("tests.root.pods", "pods_come_back_elsewhere", "cuts", "disks", timeout_s=400)
