# The image of a lastgood node, with pinned dependencies and a non-root user. Build it with `docker build -t lastgood .`
# To build offline, first run `make wheels`, and pass --build-arg BASE=<a local image with Python 3.14 and venv>.
ARG BASE=python:3.14.8-slim-trixie

FROM ${BASE} AS build
WORKDIR /src
COPY constraints.txt pyproject.toml README.md LICENSE ./
COPY deploy deploy
COPY src src
COPY sdk sdk
COPY wal wal
COPY node node
COPY cluster cluster
COPY tools tools
COPY chaos chaos
RUN python3 -m venv /opt/lastgood \
 && if [ -d deploy/wheels ]; then from="--no-index --find-links deploy/wheels"; fi \
 && /opt/lastgood/bin/pip install --no-cache-dir --disable-pip-version-check $from -c constraints.txt ".[server]" \
 && /opt/lastgood/bin/pip uninstall --yes pip setuptools
# Keep the bytecode that pip compiled. The node's user cannot write any, so every start would take seconds longer.

FROM ${BASE}
COPY --from=build /opt/lastgood /opt/lastgood
COPY deploy/healthcheck.py /opt/lastgood/
RUN mkdir -p /data && chown 10001:10001 /data && chmod 0644 /opt/lastgood/healthcheck.py
ENV PATH=/opt/lastgood/bin:$PATH PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1
USER 10001:10001
VOLUME /data
EXPOSE 7801 7811 7821
STOPSIGNAL SIGTERM
# A container engine may leave a timed-out check running. `timeout` kills it, so that checks cannot accumulate and
# starve the node on a busy machine.
HEALTHCHECK --interval=5s --timeout=4s --start-period=60s --retries=3 \
  CMD ["timeout", "-s", "KILL", "3", "python3", "-IS", "/opt/lastgood/healthcheck.py", "/etc/lastgood/node.toml"]
ENTRYPOINT ["lastgood", "node"]
CMD ["--config", "/etc/lastgood/node.toml"]
