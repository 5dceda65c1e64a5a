# Stand-ins for public images, for machines that reach no registry.
FROM scratch AS pause
COPY --from=programs catatonit /
ENTRYPOINT ["/catatonit", "-P"]

FROM scratch AS python
COPY --from=debian . /
COPY --from=interpreter . /usr/local
ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin LANG=C.UTF-8 SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt

FROM python AS postgres
RUN useradd --system --user-group --uid 999 postgres && apt-get update && apt-get install -y --no-install-recommends postgresql
ENV PATH=/usr/lib/postgresql/15/bin:$PATH PGDATA=/var/lib/postgresql/data
COPY postgres.sh /
STOPSIGNAL SIGINT
ENTRYPOINT ["bash", "/postgres.sh"]
CMD ["postgres"]
