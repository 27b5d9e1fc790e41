# "make image" builds the static programs first, so the image needs no compiler and no emulation.
FROM scratch
COPY bin/custom-agent /bin/custom-agent
COPY bin/custom-agent-plugins /bin/custom-agent-plugins
ENV PATH=/bin
ENTRYPOINT ["/bin/custom-agent"]
