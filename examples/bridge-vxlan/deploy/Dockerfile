# Builds the image of the DaemonSet with a container engine. "make image" builds such an
# image without an engine. Run at the root of the repository:
#
#   docker build -f examples/bridge-vxlan/deploy/Dockerfile -t localhost/cnikit:dev .
#
# For several architectures, without emulation: docker buildx build --platform linux/amd64,linux/arm64
#
# The tag 1 is the newest release of Go. GO_IMAGE may be any image with the version of go.mod or a
# newer one.
ARG GO_IMAGE=golang:1

FROM --platform=$BUILDPLATFORM ${GO_IMAGE} AS build
WORKDIR /src
COPY . .
# A version, such as go1.27.3, is the only Go that the build may download.
ARG TOOLCHAIN=auto
ENV CGO_ENABLED=0 GOTOOLCHAIN=${TOOLCHAIN} GOFLAGS="-trimpath -buildvcs=false -mod=mod"
RUN go build -C internal/tools/release -o /release .
# The default is the Go and the dependencies of a release. NEWEST=true takes the newest dependencies, and
# NEWEST=false the lowest, which go.mod names.
ARG NEWEST
RUN [ "${NEWEST}" != true ] || go get $(go list -m -f '{{if not (or .Main .Indirect)}}{{.Path}}@latest{{end}}' all)
ARG TARGETARCH
ENV GOARCH=${TARGETARCH}
# The programs print it: --build-arg VERSION=$(git describe --tags --always)
ARG VERSION
RUN { [ -n "${NEWEST}" ] || cd internal/tools/release/pins; } && from=github.com/cnikit/cnikit/examples/bridge-vxlan && \
    go build -ldflags="-s -w -X main.version=${VERSION} -X $from/plugins.version=${VERSION}" -o /out/ \
    $from/cnikit-agent $from/cnikit-bridge && \
    /release licenses $from/cnikit-agent $from/cnikit-bridge >/THIRD_PARTY_LICENSES
RUN ln -s cnikit-bridge /out/cnikit-bandwidth
RUN ln -s cnikit-bridge /out/cnikit-ipam
RUN ln -s cnikit-bridge /out/cnikit-loopback
RUN ln -s cnikit-bridge /out/cnikit-notices
RUN ln -s cnikit-bridge /out/cnikit-portmap
RUN ln -s cnikit-bridge /out/cnikit-portmap-bridge
RUN ln -s cnikit-bridge /out/cnikit-portmap-ptp
RUN ln -s cnikit-bridge /out/cnikit-ptp

# The image has only two static programs and their licenses, without a shell, libraries or files of a distribution.
FROM scratch
COPY --from=build /out/ /bin/
COPY LICENSE /licenses/LICENSE
COPY --from=build /THIRD_PARTY_LICENSES /licenses/
ARG VERSION
LABEL org.opencontainers.image.title="cnikit"
LABEL org.opencontainers.image.description="The node agent and CNI plugins of the bridge + VXLAN network"
LABEL org.opencontainers.image.source="https://github.com/cnikit/cnikit"
LABEL org.opencontainers.image.licenses="Apache-2.0"
LABEL org.opencontainers.image.version="${VERSION}"
ENV PATH=/bin
ENTRYPOINT ["/bin/cnikit-agent"]
