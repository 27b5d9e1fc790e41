# "make image" builds the static programs first, so the image needs no compiler and no emulation.
FROM scratch
COPY bin/tenant-networks /bin/tenant-networks
COPY bin/tenant-networks-plugins /bin/tenant-networks-plugins
ENV PATH=/bin
ENTRYPOINT ["/bin/tenant-networks"]
