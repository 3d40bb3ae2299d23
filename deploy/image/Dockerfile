# The image contains the program, its libraries and CA certificates, as scripts/up.sh collects them. The image has no
# shell and no package manager, and runs as an unprivileged user.
FROM scratch
COPY root/ /
USER 65532:65532
ENV PATH=/usr/bin LD_LIBRARY_PATH=/usr/lib CYBERMESH_NODE_HOME=/srv/node
ENTRYPOINT ["/usr/bin/cybermesh"]
CMD ["start"]
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["/usr/bin/cybermesh", "health"]
