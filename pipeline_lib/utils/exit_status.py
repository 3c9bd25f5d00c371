"""Turn invalid input and system errors into short messages and exit statuses."""

import errno
import sys
from collections.abc import Callable

from pipeline_lib.utils.errors import UserError, file_of, first_few, machine_fault

_PATH_ERRORS = {
    errno.ENOENT: "there is no such file or folder.",
    errno.ENOTDIR: "a component of this path is a file, not a folder.",
    errno.EISDIR: "expected a file, but this is a folder.",
    errno.EEXIST: "this path already exists.",
    errno.ENAMETOOLONG: "the file name is too long.",
    errno.ELOOP: "too many levels of symbolic links.",
}


def report_errors(command: Callable[[list[str]], int], words: list[str]) -> int:
    """Run a command and return its exit status.

    Invalid input (status 2) and system errors such as a full disk (status 1) are printed without a traceback.
    """
    try:
        return command(words)
    except BrokenPipeError:
        return 1
    except Exception as error:
        mistake = _user_mistake(error)
        message = mistake or machine_fault(error)
        if message is None:
            raise
        print(f"error: {message}", file=sys.stderr)
        return 2 if mistake else 1


def _user_mistake(error: Exception) -> str | None:
    """Return a message for an error that was caused by invalid input, or None for any other error."""
    if isinstance(error, UserError):
        return str(error)
    if isinstance(error, OSError) and error.errno in _PATH_ERRORS and error.filename is not None:
        return f"{file_of(error)}: {_PATH_ERRORS[error.errno]}"
    # Avoid importing pydantic, which takes longer than most commands.
    pydantic = sys.modules.get("pydantic")
    if pydantic is None or not isinstance(error, pydantic.ValidationError):
        return None
    problems = error.errors(include_url=False, include_input=False)
    details = first_few(f"{'.'.join(map(str, problem['loc']))}: {problem['msg']}" for problem in problems)
    return f"invalid input to {error.title}: {details}"
