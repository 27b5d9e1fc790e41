# Build the static program first, as README.md shows.
FROM scratch
COPY bin/block-ipam /bin/block-ipam
ENV PATH=/bin
ENTRYPOINT ["/bin/block-ipam"]
