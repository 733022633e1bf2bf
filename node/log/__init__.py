"""The contents of log entries and of their results, with the feature levels and limits that apply goes by."""
