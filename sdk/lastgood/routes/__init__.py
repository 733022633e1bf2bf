"""Routes, which say which version of a service a user gets, and the releases that change them.

The rules are pure functions, and need no cluster:

router = Router(parse_rules(b'{"default": "v1", "weights": [{"name": "canary", "percent": 10, "target": "v2"}]}'))
router.choose("ann").target
"""

from lastgood.routes.rules import BadRules, Choice, Cohort, Match, Router, Rules, Weight, check_rules, parse_rules

__all__ = ["BadRules", "Choice", "Cohort", "Match", "Router", "Rules", "Weight", "check_rules", "parse_rules"]
