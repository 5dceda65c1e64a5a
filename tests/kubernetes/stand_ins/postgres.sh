# Creates the database on the first start, from the variables that the official image documents.
set -eu
if [[ ! -f $PGDATA/PG_VERSION ]]; then
  initdb --no-sync --encoding UTF8 --username "$POSTGRES_USER" --pwfile <(echo "$POSTGRES_PASSWORD")
  echo "create database ${POSTGRES_DB:-$POSTGRES_USER}" | postgres --single postgres
  echo "host all all all scram-sha-256" >> "$PGDATA/pg_hba.conf"
  echo "listen_addresses = '*'" >> "$PGDATA/postgresql.conf"
fi
exec "$@"
