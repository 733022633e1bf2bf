"""Exports all request types. They are declared next to their responses in `lastgood.api`."""

from lastgood.api.cluster import *  # noqa: F403
from lastgood.api.events import *  # noqa: F403
from lastgood.api.fields import *  # noqa: F403
from lastgood.api.indexes import *  # noqa: F403
from lastgood.api.keys import *  # noqa: F403
from lastgood.api.locks import *  # noqa: F403
from lastgood.api.many_states import *  # noqa: F403
from lastgood.api.operation import *  # noqa: F403
from lastgood.api.repairs import *  # noqa: F403
from lastgood.api.rollbacks import *  # noqa: F403
from lastgood.api.routes import *  # noqa: F403
from lastgood.api.snapshots import *  # noqa: F403
from lastgood.api.spaces import *  # noqa: F403
from lastgood.api.states import *  # noqa: F403
from lastgood.api.updates import *  # noqa: F403
