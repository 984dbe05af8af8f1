// Get one browser, and release it: go run . INVITATION
//
// This shows the generated code and the credentials. An agent that keeps a grant must also renew
// it; see docs/guides/grpc.md.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	pb "raftalloc/api/v1"
)

const agent = "crawler-0"

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func connect(path string) *grpc.ClientConn {
	var invitation struct {
		Endpoints            []string
		CA, Certificate, Key string
	}
	text, err := os.ReadFile(path)
	check(err)
	check(json.Unmarshal(text, &invitation))
	pair, err := tls.X509KeyPair([]byte(invitation.Certificate), []byte(invitation.Key))
	check(err)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM([]byte(invitation.CA))
	secure := credentials.NewTLS(&tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: roots})
	connection, err := grpc.Dial(invitation.Endpoints[0], grpc.WithTransportCredentials(secure))
	check(err)
	return connection
}

func main() {
	connection := connect(os.Args[1])
	defer connection.Close()
	allocator := pb.NewAllocatorClient(connection)
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()

	response, err := allocator.Allocate(ctx, &pb.AllocateRequest{
		AgentId:    agent,
		Resources:  map[string]int64{"browser": 1000},
		LeaseTtlMs: 15_000,
	})
	check(err)
	if rejected := response.GetRejected(); rejected != nil {
		log.Fatal(rejected.Message)
	}
	grant := response.GetGranted().Allocations[0]
	fmt.Println("holding allocation", grant.Id)

	_, err = allocator.Release(ctx, &pb.ReleaseRequest{
		AllocationId: grant.Id,
		FencingToken: grant.FencingToken,
		AgentId:      agent,
	})
	check(err)
	fmt.Println("released")
}
