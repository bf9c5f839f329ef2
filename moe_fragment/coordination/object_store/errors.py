"""Tell outages from denials in the errors of boto3, gcsfs, adlfs and aiohttp.

These libraries share no base classes, and most are optional, so their errors are recognized without importing them.
"""

from __future__ import annotations

from http import HTTPStatus

_BUSY = (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)
_NETWORK_ERRORS = {
    "ConnectionError",  # Python, botocore and requests
    "TimeoutError",
    "HTTPClientError",  # botocore
    "ClientConnectionError",  # aiohttp
    "ClientPayloadError",
    "ServiceRequestError",  # Azure
    "ServiceResponseError",
    "TransportError",  # google-auth
}
_CREDENTIAL_ERRORS = {
    "ClientAuthenticationError",  # Azure
    "RefreshError",  # google-auth
}


def http_status(error: BaseException) -> int | None:
    """Return the status of the HTTP response that caused `error`, or None if there was no response."""
    for cause in _causes(error):
        if isinstance(cause, OSError) and str(cause).startswith("Forbidden: "):  # gcsfs drops the status
            return HTTPStatus.FORBIDDEN
        if isinstance(cause, ValueError) and str(cause).startswith("Bad Request: "):
            return HTTPStatus.BAD_REQUEST
        response = getattr(cause, "response", None)
        if isinstance(response, dict):  # botocore
            status: int | None = response.get("ResponseMetadata", {}).get("HTTPStatusCode")
            return status
        for attribute in ("status_code", "status", "code"):  # Azure, aiohttp, gcsfs
            value = getattr(cause, attribute, None)
            if isinstance(value, int):
                return value
    return None


def is_outage(error: BaseException) -> bool:
    """Return whether `error` shows that a server is unreachable, failing or overloaded."""
    status = http_status(error)
    if status is None:
        return _has_cause_named(error, _NETWORK_ERRORS)
    return status in _BUSY or status >= HTTPStatus.INTERNAL_SERVER_ERROR


def is_denial(error: BaseException) -> bool:
    """Return whether `error` shows that the credentials are missing, invalid or insufficient."""
    if http_status(error) in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
        return True
    return _has_cause_named(error, _CREDENTIAL_ERRORS) and not is_outage(error)


def _has_cause_named(error: BaseException, class_names: set[str]) -> bool:
    return any(base.__name__ in class_names for cause in _causes(error) for base in type(cause).__mro__)


def _causes(error: BaseException) -> list[BaseException]:
    causes = [error]
    while (cause := causes[-1].__cause__) is not None and cause not in causes:
        causes.append(cause)
    return causes
