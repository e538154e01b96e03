"""A client that sends requests as an OpenAPI document describes them, and validates each request and response against it."""

import http.client
import json
import socket
import time
from urllib.parse import quote, urlencode

from jsonschema import Draft202012Validator, FormatChecker

DEADLINE_S = 120


class Document:
    """An OpenAPI document, and the responses that have been validated against it."""

    def __init__(self, path):
        with open(path, encoding="utf-8") as file:
            self.root = json.load(file)
        for schema in self.root["components"]["schemas"].values():
            Draft202012Validator.check_schema(schema)

        self.operations = {}
        for path, methods in self.root["paths"].items():
            for method, operation in methods.items():
                name = operation["operationId"]
                assert name not in self.operations, f"two operations have the ID {name}"
                self.operations[name] = (method.upper(), path, operation)
        self.seen = set()

    def validate(self, value, schema):
        with_components = {**schema, "components": self.root["components"]}
        Draft202012Validator(with_components, format_checker=FormatChecker()).validate(value)

    def unseen(self):
        """Returns the documented responses, apart from errors, that no request has received."""
        documented = set()
        for name, (_, _, operation) in self.operations.items():
            documented.update((name, status) for status in operation["responses"] if status != "default")
        return sorted(documented - self.seen)


class Refused(Exception):
    """The daemon responded with an error that matches the document."""

    def __init__(self, name, error):
        super().__init__(f"{name}: {error}")
        self.kind = error["kind"]


class Daemon:
    def __init__(self, document, socket_path):
        self.document = document
        self.socket_path = socket_path

    def __call__(self, name, body=None, /, **arguments):
        """Calls an operation, and returns the body of the response."""
        return self.read(name, self.send(name, body, **arguments))

    def send(self, name, body=None, /, **arguments):
        """Validates and sends a request, and returns the response before its body has been read."""
        method, path, operation = self.document.operations[name]
        target, headers = self.encode_parameters(path, operation["parameters"], arguments)

        if body is None:
            assert not operation.get("requestBody", {}).get("required"), f"{name} needs a body"
        else:
            media = "application/octet-stream" if isinstance(body, bytes) else "application/json"
            schema = operation["requestBody"]["content"][media]["schema"]
            headers["Content-Type"] = media
            if isinstance(body, bytes):
                assert schema == {"type": "string", "format": "binary"}, f"{name} does not take a file"
            else:
                self.document.validate(body, schema)
                body = json.dumps(body)

        connection = http.client.HTTPConnection("localhost")
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.settimeout(DEADLINE_S)
        connection.sock.connect(self.socket_path)
        connection.request(method, target, body, headers)
        response = connection.getresponse()
        # An upgraded connection or a stream stays open for as long as the caller keeps the response.
        response.connection = connection
        return response

    def encode_parameters(self, path, parameters, arguments):
        """Returns the request target and the headers."""
        places = {"path": {}, "query": {}, "header": {}}
        for parameter in parameters:
            name = parameter["name"]
            if name not in arguments:
                assert not parameter["required"], f"{path} needs {name}"
                continue
            value = arguments.pop(name)
            self.document.validate(value, parameter["schema"])
            places[parameter["in"]][name] = value if isinstance(value, str) else json.dumps(value)
        assert not arguments, f"{path} has no parameters {list(arguments)}"

        target = path.format(**{name: quote(value, safe="") for name, value in places["path"].items()})
        if places["query"]:
            target += "?" + urlencode(places["query"])
        return target, places["header"]

    def read(self, name, response):
        """Validates a response, and returns its body."""
        responses = self.document.operations[name][2]["responses"]
        status = str(response.status)
        body = response.read()

        if response.status >= 400:
            assert responses["default"] == {"$ref": "#/components/responses/Error"}
            raise Refused(name, self.decode(self.document.root["components"]["responses"]["Error"], response, body))

        assert status in responses, f"{name} does not document the status {status}"
        self.document.seen.add((name, status))
        if "content" not in responses[status]:
            assert not body, f"{name} does not document the body {body}"
            return None
        return self.decode(responses[status], response, body)

    def decode(self, documented, response, body):
        # A body without a type may be treated as bytes (RFC 9110 section 8.3).
        media = response.getheader("Content-Type", "application/octet-stream").split(";")[0]
        schema = documented["content"][media]["schema"]
        if schema.get("format") == "binary":
            return body

        value = json.loads(body) if media == "application/json" else body.decode()
        self.document.validate(value, schema)
        return value


def eventually(attempt, is_met=lambda _: True, done_if=None):
    """Repeats a call until the daemon accepts it and its result meets the condition.

    A change that timed out may still have been applied. An error of the kind `done_if` shows that this has happened.
    """
    deadline = time.monotonic() + DEADLINE_S
    while True:
        try:
            outcome = attempt()
            if is_met(outcome):
                return outcome
        except Refused as refused:
            if refused.kind == done_if:
                return None
            outcome = refused
        assert time.monotonic() < deadline, outcome
        time.sleep(0.1)
