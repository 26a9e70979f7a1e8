// The requests of a Kubernetes control plane, for scripts/bench --production. Each member has one client, like an API server beside it.
//
//	fill-objects                                                   creates the objects and the leases
//	cas|get|mix|keep-alive|follower-write IN_FLIGHT WARM_S SECONDS  prints @start, @end and one JSON row
package main

import (
	"context"
	"fmt"
	"math"
	"math/rand"
	"time"

	"go.etcd.io/etcd/clientv3"
	pb "go.etcd.io/etcd/etcdserver/etcdserverpb"
)

const (
	namespaceCount      = 250
	objectsPerNamespace = 20
	objectCount         = namespaceCount * objectsPerNamespace
	leaseTTLSeconds     = 24 * 3600
)

var (
	revisions [objectCount]int64
	leases    [namespaceCount]clientv3.LeaseID
	noise     string
)

func must[T any](value T, err error) T {
	if err != nil {
		fail(err)
	}
	return value
}

func namespace(i int) string { return fmt.Sprintf("/registry/pods/namespace-%03d/", i) }
func objectKey(i int) string { return fmt.Sprintf("%spod-%05d", namespace(i/objectsPerNamespace), i) }

// objectValue returns 2 to 10 kB that cannot be compressed, 4 kB on average.
func objectValue() string {
	return noise[rand.Intn(len(noise)/2):][:2000+int(8000*math.Pow(rand.Float64(), 3))]
}

func fillObjects(endpoints []string) {
	bytes := make([]byte, 1<<20)
	rand.Read(bytes)
	noise = string(bytes)
	client := dial(endpoints, 1, false)[0]
	defer client.Close()
	for n := range leases {
		leases[n] = must(client.Grant(client.Ctx(), leaseTTLSeconds)).ID
		puts, first := make([]clientv3.Op, objectsPerNamespace), n*objectsPerNamespace
		for i := range puts {
			puts[i] = clientv3.OpPut(objectKey(first+i), objectValue())
		}
		revision := must(client.Txn(client.Ctx()).Then(puts...).Commit()).Header.Revision
		for i := range puts {
			revisions[first+i] = revision
		}
	}
	row(map[string]interface{}{"filled": objectCount})
}

// compareAndSwap updates an object as kube-apiserver does. No two loops share an object, so a conflict is an error.
func compareAndSwap(client *clientv3.Client, i int) error {
	key := objectKey(i)
	unchanged := clientv3.Compare(clientv3.ModRevision(key), "=", revisions[i])
	response, err := client.Txn(client.Ctx()).If(unchanged).Then(clientv3.OpPut(key, objectValue())).Else(clientv3.OpGet(key)).Commit()
	if err != nil {
		return err
	}
	if !response.Succeeded {
		revisions[i] = response.Responses[0].GetResponseRange().Kvs[0].ModRevision
		return fmt.Errorf("%s has changed", key)
	}
	revisions[i] = response.Header.Revision
	return nil
}

func keepAlive(stream pb.Lease_LeaseKeepAliveClient, lease clientv3.LeaseID) error {
	if err := stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(lease)}); err != nil {
		return err
	}
	response, err := stream.Recv()
	if err == nil && response.TTL <= 0 {
		return fmt.Errorf("lease %x has expired", lease)
	}
	return err
}

// watchObjects follows all objects until the context ends. A server that cancelled the watch would have less to do, so that is fatal.
func watchObjects(ctx context.Context, client *clientv3.Client) {
	for response := range client.Watch(ctx, "/registry/pods/", clientv3.WithPrefix(), clientv3.WithPrevKV()) {
		if response.Err() != nil && ctx.Err() == nil {
			fail(response.Err())
		}
	}
}

func requestOfMix(percentile int) string {
	switch {
	case percentile < 45:
		return "cas"
	case percentile < 85:
		return "get"
	case percentile < 95:
		return "event"
	case percentile < 98:
		return "list"
	}
	return "keep-alive"
}

func measureProduction(endpoints []string, op string, inFlight int, warm, seconds float64) {
	clients := dial(endpoints, len(endpoints), false)
	defer hangUp(clients)
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	if op == "follower-write" && leader(clients[0], endpoints) == endpoints[0] {
		clients = clients[1:]
	}
	if op == "mix" {
		for _, client := range clients {
			go watchObjects(ctx, client)
		}
	}
	streams := make([]pb.Lease_LeaseKeepAliveClient, inFlight)
	for w := range streams {
		streams[w] = must(clientv3.RetryLeaseClient(clients[w%len(clients)]).LeaseKeepAlive(ctx))
	}
	loops(inFlight, warm, seconds, func(w int, random *rand.Rand) (_ time.Duration, err error) {
		client, i, request, begun := clients[w%len(clients)], random.Intn(objectCount/inFlight)*inFlight+w, op, time.Now()
		n := i / objectsPerNamespace
		if op == "mix" {
			request = requestOfMix(random.Intn(100))
		}
		switch request {
		case "cas", "follower-write":
			err = compareAndSwap(client, i)
		case "get":
			_, err = client.Get(ctx, objectKey(i))
		case "event":
			_, err = client.Put(ctx, fmt.Sprint("/registry/events/", i), noise[:2000], clientv3.WithLease(leases[n]))
		case "list":
			_, err = client.Get(ctx, namespace(n), clientv3.WithPrefix(), clientv3.WithLimit(500))
		case "keep-alive":
			err = keepAlive(streams[w], leases[n])
		default:
			fail(fmt.Errorf("unknown operation %q", op))
		}
		return time.Since(begun), err
	})
}
