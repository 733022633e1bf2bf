"""Plans and submits rollbacks on the leader.

one_space.py handles a single space. For many spaces, many.py runs these steps: parse the request (rollback_request.py),
resolve its target (node/rollback/resolve.py), select the spaces (`Selection`), compute their new content (`Plan`),
submit it (`PlanCommitter`) and build the response (`ReportBuilder`). A dry run omits the submission. Planning happens
outside apply, which must neither decode user data nor read the archive. One log entry then switches all spaces; if a
space has changed since it was planned, the entry is refused and that space is planned again.
"""
