"""The storage clients behind ``Place``, which adds the retries and the typed errors.

- ``interface.py``: what ``Place`` needs of a backend.
- ``folders.py``: ``file://`` and ``hdfs://``, through pyarrow.
- ``bucket.py``: S3, GCS and Azure, through obstore.
- ``library.py``: loads a private copy of obstore, so that forked children can still use it.
- ``multipart.py``: uploads an object in parallel parts.
- ``spacing.py``: keeps the writes of one object a second apart, on GCS and R2.
- ``responses.py``: extracts the server's response from obstore's exceptions.
- ``plain_http.py``: the two S3 requests that obstore can't make.
- ``s3.py``, ``gcs.py``, ``azure.py``: each cloud's URIs and credentials.
- ``options.py``: the URI options that the clouds share.
- ``timeouts.py``: a timeout for calls that have none.
"""
