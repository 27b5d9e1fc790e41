# "make image" builds the static program first, so the image needs no compiler and no emulation.
FROM scratch
COPY bin/datapath-extension /bin/datapath-extension
ENV PATH=/bin
ENTRYPOINT ["/bin/datapath-extension"]
