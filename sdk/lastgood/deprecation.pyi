# This module exists only for type checkers, which include typing_extensions. Import it under TYPE_CHECKING, so that the
# SDK needs no further dependency and emits no DeprecationWarning.
from warnings import deprecated

__all__ = ["deprecated"]
