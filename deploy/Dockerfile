# A SQLite node. Build from the repository's root: docker build -f deploy/Dockerfile -t primacy .
FROM python:3.13-slim

COPY pyproject.toml README.md LICENSE /src/
COPY src /src/src
RUN pip install --no-cache-dir /src && rm -r /src && useradd --system primacy
COPY deploy/entrypoint.sh /usr/local/bin/primacy-node

ENV PRIMACY_CONFIG=/var/lib/primacy/config/primacy.toml
VOLUME /var/lib/primacy
EXPOSE 3307 3308 7104
ENTRYPOINT ["primacy-node"]
