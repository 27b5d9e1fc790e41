# "make image" builds the static program first, so the image needs no compiler and no emulation.
FROM scratch
COPY bin/point-to-point /bin/point-to-point
ENV PATH=/bin
ENTRYPOINT ["/bin/point-to-point"]
