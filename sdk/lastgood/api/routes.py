"""The request and response for looking up a route. The routing rules are stored as keys; see `lastgood.routes`.

`operation.py` defines the base classes (`Question` is a read) and `reach`, the access of restricted tokens.
"""

from typing import Annotated

from msgspec import Meta, Struct, field

from lastgood.api.operation import Question, Role, ServiceName, operation


class RouteChoice(Struct, frozen=True):
    """The version of a service that serves a user.

    target: The version.
    rule: Name of the cohort or weight that chose it, or `default`.
    version: The version whose rules are in force.
    index: Index of the newest change of the route.
    """

    target: str
    rule: str
    version: str
    index: int


@operation("GET", "/v1/route/{service}", Role.READ, RouteChoice, "not_found", reach="named")
class GetRoute(Question, kw_only=True):
    """Returns the version of a service that serves a user.

    Pass the user attributes that cohorts match as parameters, such as `attr.group=beta`.

    service: Name of the service.
    user: ID of the user. If omitted, only cohort rules apply.
    attr: User attributes by name.
    """

    service: ServiceName
    user: Annotated[str, Meta(max_length=1_024)] | None = None
    attr: dict[str, str] = field(default_factory=dict)
