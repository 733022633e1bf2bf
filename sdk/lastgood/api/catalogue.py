"""Lists all subjects and their operations, in the order of the OpenAPI document."""

from importlib import import_module
from typing import Final

from lastgood.api.operation import Operation

_NAMES: Final = (
    "keys spaces states rollbacks events cluster consul fields many_states repairs routes snapshots updates indexes"
    " locks"
)
SUBJECTS: Final = [import_module(f"lastgood.api.{name}") for name in _NAMES.split()]
OPERATIONS: Final[list[Operation]] = [
    vars(member)["operation"]
    for module in SUBJECTS
    for member in vars(module).values()
    if isinstance(member, type) and member.__module__ == module.__name__ and "operation" in vars(member)
]
