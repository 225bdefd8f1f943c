# A node. Build from the repository's root, with sqlite or postgresql as the engine:
#   docker build -f deploy/Dockerfile --build-arg ENGINE=postgresql -t primacy .
ARG BASE=python:3.15-slim-trixie
FROM $BASE

ARG ENGINE=sqlite
# The base image's distribution must have this major version, and existing data needs its own.
ARG POSTGRESQL=17
# Databases that are restored or imported need their locales, and the packages of their extensions.
ARG LOCALES=en_US.UTF-8
ARG PACKAGES=
RUN set -e; case "$ENGINE" in \
    sqlite) ;; \
    postgresql) \
        export DEBIAN_FRONTEND=noninteractive; \
        apt-get update; \
        apt-get install --yes --no-install-recommends postgresql-common; \
        echo 'create_main_cluster = false' >>/etc/postgresql-common/createcluster.conf; \
        apt-get install --yes --no-install-recommends "postgresql-$POSTGRESQL" locales $PACKAGES; \
        for each in $LOCALES; do localedef -i "${each%.*}" -f "${each#*.}" "$each"; done; \
        rm -rf /var/lib/apt/lists/* /etc/ssl/private/ssl-cert-snakeoil.key ;; \
    *) echo "ENGINE must be sqlite or postgresql, not $ENGINE." >&2; exit 2 ;; \
    esac

COPY pyproject.toml README.md LICENSE /src/
COPY src /src/src
RUN extra=$([ "$ENGINE" = sqlite ] || echo "[$ENGINE]") \
    && pip install --no-cache-dir -c /src/src/primacy/constraints.txt "/src$extra" && rm -r /src
# A new named volume gets the owner of its mount point.
RUN useradd --uid 10001 --user-group --no-create-home primacy \
    && install -d -o primacy -g primacy /var/lib/primacy /mnt/archive /mnt/admin /mnt/admin/bundles
COPY deploy/entrypoint.sh /usr/local/bin/primacy-node

USER 10001:10001
ENV PRIMACY_CONFIG=/var/lib/primacy/config/primacy.toml
VOLUME /var/lib/primacy
# On a read-only root, commands that are run in the container keep their temporary files here.
WORKDIR /var/lib/primacy
EXPOSE 3307 3308 7104
HEALTHCHECK --interval=5s --timeout=10s --start-period=5m --retries=6 CMD ["python3", "-c", \
    "import http.client, ssl; api = http.client.HTTPSConnection('127.0.0.1', 7104, context=ssl._create_unverified_context()); api.request('GET', '/readiness'); raise SystemExit(api.getresponse().status != 200)"]
ENTRYPOINT ["primacy-node"]
