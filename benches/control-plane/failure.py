"""The benchmark's one kind of error."""


class Failure(Exception):
    """Ends a run or the whole comparison, with a message for the user in place of a traceback."""
