"""The earlier name of the pytest plugin: this module and geraft.testing.pytest_plugin are the same."""

import sys

from geraft.testing import pytest_plugin

sys.modules[__name__] = pytest_plugin
