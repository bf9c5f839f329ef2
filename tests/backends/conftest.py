"""Makes the `fleets` fixture available to the back end tests."""

from tests.fleet.conftest import fleets, pytest_collection_modifyitems, pytest_runtest_teardown

__all__ = ["fleets", "pytest_collection_modifyitems", "pytest_runtest_teardown"]
