// Package vpc has the names that flanneld's backend tencent-vpc needs to compile. Each request fails.
package vpc

import "errors"

type (
	Client struct{}
	Filter struct {
		Name   *string
		Values []*string
	}
	Route struct {
		DestinationCidrBlock, GatewayId, GatewayType, RouteType, RouteId *string
		Enabled                                                          *bool
	}
	message struct {
		Filters          []*Filter
		RouteTableId     *string
		Routes, RouteSet []*Route
		Response         *message
		RouteTableSet    []*message
	}
)

func NewClientWithSecretId(_, _, _ string) (Client, error) { return Client{}, nil }

func NewDescribeRouteTablesRequest() *message { return new(message) }
func NewDeleteRoutesRequest() *message        { return new(message) }
func NewCreateRoutesRequest() *message        { return new(message) }

func (Client) DescribeRouteTables(*message) (*message, error) { return nil, errors.ErrUnsupported }
func (Client) DeleteRoutes(*message) (*message, error)        { return nil, errors.ErrUnsupported }
func (Client) CreateRoutes(*message) (*message, error)        { return nil, errors.ErrUnsupported }
