# A swarm's server, without torch. docs/HOSTING.md says how to build and run it.

FROM docker.io/library/python:3.14-slim AS base

FROM base AS build
COPY . /source
RUN python3 -m venv /opt/p2ptrain \
    && /opt/p2ptrain/bin/pip install --no-cache-dir -c /source/constraints.txt /source/server

FROM base
COPY --from=build /opt/p2ptrain /opt/p2ptrain
RUN useradd --create-home --home-dir /data p2ptrain
USER p2ptrain
ENV PATH=/opt/p2ptrain/bin:$PATH
ENV P2PTRAIN_HOME=/data/home
VOLUME /data
EXPOSE 7070 8080
# The first process of a container ignores SIGTERM until it is paired and handles that.
STOPSIGNAL SIGINT
ENTRYPOINT ["p2ptrain"]
# After a restart, this goes on with the swarm that it was paired with.
CMD ["bootstrap", "--pair"]
