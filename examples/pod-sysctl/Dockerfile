# "make image" builds the static program first, so the image needs no compiler and no emulation.
FROM scratch
COPY bin/pod-sysctl /bin/pod-sysctl
ENV PATH=/bin
ENTRYPOINT ["/bin/pod-sysctl"]
