"""Serves moto's S3 on loopback, with a bucket called ``bucket``: ``python moto_s3.py PORT``."""

import io
import logging
import sys
import threading


def main(port):
    from moto.moto_server.werkzeug_app import create_backend_app
    from werkzeug.serving import make_server
    from werkzeug.wrappers import Request, Response

    moto = create_backend_app("s3")
    lock = threading.Lock()

    @Request.application
    def one_at_a_time(request):
        """moto checks a condition and then writes, without a lock of its own."""
        request.environ["wsgi.input"] = io.BytesIO(request.get_data())
        with lock:
            return Response.from_app(moto, request.environ, buffered=True)

    logging.disable(logging.INFO)
    assert moto.test_client().put("/bucket").status_code == 200
    make_server("127.0.0.1", port, one_at_a_time, threaded=True).serve_forever()


if __name__ == "__main__":
    main(int(sys.argv[1]))
