# docker build --file deploy/Dockerfile --tag geraft .      in the root of the source
FROM python:3.15-slim AS build
COPY . /source
RUN pip wheel --no-deps --wheel-dir /wheels /source /source/plugins/geraft-web

FROM python:3.15-slim
COPY --from=build /wheels /wheels
RUN pip install --no-cache-dir "$(echo /wheels/geraft-*.whl)[fsspec]" /wheels/geraft_web-*.whl \
    && useradd --system --uid 10001 geraft \
    && install --directory --owner geraft --mode 700 /data /backups
USER 10001
VOLUME /data
EXPOSE 7001
# On SIGTERM the node transfers leadership before it ends.
STOPSIGNAL SIGTERM
HEALTHCHECK --start-period=60s CMD ["python", "-c", "import urllib.request as r; r.urlopen('http://127.0.0.1:7001/health', timeout=5)"]
ENTRYPOINT ["geraft"]
CMD ["--help"]
