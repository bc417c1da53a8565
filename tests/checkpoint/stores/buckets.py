"""Object stores on loopback whose requests can be made to fail."""

import contextlib
import json
import threading

from werkzeug import Request, Response, serving


class _Quiet(serving.WSGIRequestHandler):
    def log(self, *arguments):
        pass


@contextlib.contextmanager
def served(application):
    """Serves a WSGI application, and yields its URL."""
    server = serving.make_server("127.0.0.1", 0, application, threaded=True, request_handler=_Quiet)
    threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
    try:
        yield f"http://127.0.0.1:{server.port}"
    finally:
        server.shutdown()


def operation_of(request):
    """Names an S3 request: "list", or an action and its object, such as "put manifest"."""
    if "list-type" in request.args:
        return "list"
    action = {"HEAD": "get"}.get(request.method, request.method.lower())
    if action == "put" and "If-None-Match" in request.headers:
        action = "create"
    target = {".owner": "lock", "manifest.json": "manifest"}.get(request.path.rpartition("/")[2], "data")
    return f"{action} {target}"


class FaultyS3:
    """Moto's S3 with injected errors.

    Attributes:
        failed: The operations that have failed.
    """

    CODES = {403: "AccessDenied", 412: "PreconditionFailed", 501: "NotImplemented", 503: "ServiceUnavailable"}

    def __init__(self):
        from moto.moto_server.werkzeug_app import create_backend_app

        self._moto = create_backend_app("s3")
        self._mutex = threading.Lock()
        self.failed = []
        self.recover()

    def fail(self, prefix, status=503, *, applied=False):
        """Fails the operations whose names have a prefix; with `applied`, after they have taken effect."""
        self._fault = prefix, status, applied

    def recover(self):
        """Ends the failures."""
        self.fail(())

    def __call__(self, environ, start_response):
        request = Request(environ)
        operation, (prefix, status, applied) = operation_of(request), self._fault
        fails = operation.startswith(prefix)
        if applied or not fails:
            with self._mutex:
                response = Response.from_app(self._moto, environ, buffered=True)
        else:
            request.get_data()
        if fails:
            self.failed.append(operation)
            details = (
                "<Condition>If-None-Match</Condition>" if status == 412 else "<Message>injected</Message>"
            )
            response = Response(f"<Error><Code>{self.CODES[status]}</Code>{details}</Error>", status)
        return response(environ, start_response)


class FakeGcs:
    """The part of Google Cloud Storage's JSON API that small objects need, for the bucket "training"."""

    def __init__(self):
        self.objects = {}
        self.is_down = False

    @Request.application
    def __call__(self, request):
        assert "Authorization" not in request.headers
        body, name = request.get_data(), request.path.partition("/o/")[2]
        if self.is_down:
            return self._error(403)
        if request.method == "POST":
            boundary = b"\n--" + request.mimetype_params["boundary"].encode()
            about, content = (part.partition(b"\n\n")[2] for part in body.split(boundary)[:2])
            name = json.loads(about)["name"]
            if request.args.get("ifGenerationMatch") == "0" and name in self.objects:
                return self._error(412)
            self.objects[name] = content
        elif not name:
            prefix = request.args.get("prefix", "")
            items = [self._about(one) for one in sorted(self.objects) if one.startswith(prefix)]
            return self._json({"kind": "storage#objects", "items": items})
        elif name not in self.objects:
            return self._error(404)
        elif request.method == "DELETE":
            del self.objects[name]
            return Response(status=204)
        elif request.args.get("alt") == "media":
            return Response(self.objects[name]).make_conditional(request, True, len(self.objects[name]))
        return self._json(self._about(name))

    def _about(self, name):
        size = str(len(self.objects[name]))
        return {"kind": "storage#object", "bucket": "training", "name": name, "size": size, "generation": "1"}

    def _error(self, status):
        return self._json({"error": {"code": status, "message": "injected"}}, status)

    def _json(self, value, status=200):
        return Response(json.dumps(value), status, mimetype="application/json")
