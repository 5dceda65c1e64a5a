# Stand-ins for public images, for machines that reach no registry.
FROM scratch AS pause
COPY --from=programs catatonit /
ENTRYPOINT ["/catatonit", "-P"]

FROM scratch AS python
COPY --from=debian . /
ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin LANG=C.UTF-8
RUN python3 -m venv /usr/local

FROM python AS postgres
RUN useradd --system --user-group --uid 999 postgres && apt-get update && apt-get install -y --no-install-recommends postgresql
ENV PATH=/usr/lib/postgresql/15/bin:$PATH PGDATA=/var/lib/postgresql/data
COPY postgres.sh /
STOPSIGNAL SIGINT
ENTRYPOINT ["bash", "/postgres.sh"]
CMD ["postgres"]
