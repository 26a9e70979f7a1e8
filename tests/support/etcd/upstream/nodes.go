// This file joins etcd's package "integration" and makes each member of a test cluster a Quorate node. A function that is declared here
// replaces the function of the same name in etcd's cluster.go, and the type node replaces the member's server.
package integration

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/client"
	"go.etcd.io/etcd/etcdserver"
	"go.etcd.io/etcd/etcdserver/api/v3rpc"
	pb "go.etcd.io/etcd/etcdserver/etcdserverpb"
	"go.etcd.io/etcd/pkg/testutil"
	"go.etcd.io/etcd/pkg/types"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
)

const pollInterval = 25 * time.Millisecond

type table = map[string]interface{}

// identity is the part of a node that outlives a restart.
type identity struct {
	number                   int
	name, peer, client, etcd string
}

var (
	identities     = map[string]*identity{} // by the name of the member
	identitiesLock sync.Mutex
	// Outgoing connections take their ports from 127.0.0.1, so a port on this address stays free while its node is stopped.
	loopback  = fmt.Sprintf("127.1.%d.%d:0", os.Getpid()>>8&255, os.Getpid()&255)
	assigned  sync.Map // the addresses that listen has returned
	nodeIDs   sync.Map // from *identity to types.ID
	pausedIDs sync.Map
)

// The tests derive most of their waits from electionTicks.
func init() {
	var timeoutMs int
	must(fmt.Sscan(os.Getenv("ELECTION_TIMEOUT_MS"), &timeoutMs))
	electionTicks = timeoutMs / int(tickDuration.Milliseconds())
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// poll waits for a condition. The time limit of the test bounds the wait.
func poll(condition func() bool) {
	for !condition() {
		time.Sleep(pollInterval)
	}
}

func listen() net.Listener {
	for {
		listener := must(net.Listen("tcp", loopback))
		if _, taken := assigned.LoadOrStore(listener.Addr().String(), true); !taken {
			return listener
		}
		listener.Close()
	}
}

func freeAddress() string {
	listener := listen()
	defer listener.Close()
	return listener.Addr().String()
}

func identitiesOf(members types.URLsMap) map[string]*identity {
	identitiesLock.Lock()
	defer identitiesLock.Unlock()
	found := map[string]*identity{}
	for name := range members {
		if number := len(found) + 1; identities[name] == nil {
			identities[name] = &identity{number, fmt.Sprint("n", number), freeAddress(), freeAddress(), freeAddress()}
		}
		found[name] = identities[name]
	}
	return found
}

// relay connects the clients of a listener to a TCP address. Like a network partition, it holds their data while isOpen returns false.
func relay(listener net.Listener, address string, isOpen func() bool) {
	forward := func(from, to net.Conn) {
		defer to.Close()
		for buffer := make([]byte, 1<<16); ; {
			count, err := from.Read(buffer)
			poll(isOpen)
			if _, writeErr := to.Write(buffer[:count]); err != nil || writeErr != nil {
				return
			}
		}
	}
	for {
		accepted, err := listener.Accept()
		if err != nil {
			return
		}
		if dialed, err := net.Dial("tcp", address); err != nil {
			accepted.Close()
		} else {
			go forward(accepted, dialed)
			go forward(dialed, accepted)
		}
	}
}

// node is one run of a Quorate process.
type node struct {
	*etcdserver.EtcdServer // It is nil, so a test that needs etcd's internals compiles, but panics.

	Cfg      etcdserver.ServerConfig
	id       types.ID
	pid      int
	api      *grpc.ClientConn
	exited   chan struct{}
	cutPeers sync.Map
}

func contains(set *sync.Map, key interface{}) bool {
	_, found := set.Load(key)
	return found
}

func (n *node) ID() types.ID                { return n.id }
func (n *node) Leader() types.ID            { return types.ID(n.Lead()) }
func (n *node) Lead() uint64                { return n.status().GetLeader() }
func (n *node) StopNotify() <-chan struct{} { return n.exited }
func (n *node) CutPeer(id types.ID)         { n.cutPeers.Store(id, true) }
func (n *node) MendPeer(id types.ID)        { n.cutPeers.Delete(id) }
func (n *node) PauseSending()               { pausedIDs.Store(n.id, true) }
func (n *node) ResumeSending()              { pausedIDs.Delete(n.id) }

func (n *node) HardStop() {
	n.api.Close()
	if !n.hasExited() {
		syscall.Kill(n.pid, syscall.SIGKILL)
	}
	<-n.exited
}

func (n *node) hasExited() bool {
	select {
	case <-n.exited:
		return true
	default:
		return false
	}
}

func (n *node) reaches(peer *identity) bool {
	id, _ := nodeIDs.Load(peer)
	return n.hasExited() || !(contains(&n.cutPeers, id) || contains(&pausedIDs, id) || contains(&pausedIDs, n.id))
}

// status returns nil if the node does not respond.
func (n *node) status() *pb.StatusResponse {
	response, _ := pb.NewMaintenanceClient(n.api).Status(context.Background(), &pb.StatusRequest{})
	return response
}

func (n *node) health() healthpb.HealthCheckResponse_ServingStatus {
	response, _ := healthpb.NewHealthClient(n.api).Check(context.Background(), &healthpb.HealthCheckRequest{})
	return response.GetStatus()
}

func (n *node) servesReads() bool {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	_, err := pb.NewKVClient(n.api).Range(ctx, &pb.RangeRequest{Key: []byte("any")})
	return err == nil
}

// settings translates the member's configuration, as far as Quorate has equivalents.
func (m *member) settings(own *identity, members, routes table) table {
	progress := m.WatchProgressNotifyInterval
	if progress == 0 {
		progress = v3rpc.GetProgressReportInterval()
	}
	timeoutMs := m.ElectionTimeout().Milliseconds()
	settings := table{
		"cluster": clusterName, "node": own.name, "data": m.DataDir, "members": members, "routes": routes,
		"engine":   os.Getenv("ENGINE"),
		"peer":     table{"listen": own.peer},
		"client":   table{"listen": own.client},
		"http":     table{"enabled": false},
		"log":      table{"segment_mib": 4},
		"timing":   table{"election_timeout_ms": timeoutMs, "heartbeat_ms": timeoutMs / 10, "lease_ms": timeoutMs / 5},
		"services": table{"etcd": table{"listen": own.etcd, "progress_interval_s": progress.Seconds(), "allow_tls_1_2": true}},
	}
	if m.QuotaBackendBytes > 0 {
		settings["store"] = table{"quota_mib": (m.QuotaBackendBytes-1)>>20 + 1}
	}
	if m.ClientTLSInfo != nil {
		files := os.Getenv("CERTIFICATES") + "/"
		settings["tls"] = table{
			"mode": "required", "authority": files + "authority.pem", "certificate": files + own.name + ".pem", "key": files + own.name + ".key",
		}
	}
	return settings
}

// Launch starts the member's node, and returns once the node's etcd port responds.
func (m *member) Launch() error {
	n := &node{Cfg: m.ServerConfig, exited: make(chan struct{})}
	m.s, m.raftHandler = n, &testutil.PauseableHandler{}
	serve := func(listener net.Listener, address string, isOpen func() bool) {
		m.serverClosers = append(m.serverClosers, func() { listener.Close() })
		go relay(listener, address, isOpen)
	}
	all := identitiesOf(m.InitialPeerURLsMap)
	own, members, routes := all[m.Name], table{}, table{}
	for _, each := range all {
		members[each.name] = table{"number": each.number, "peer": each.peer, "client": each.client}
		if peer := each; peer != own {
			listener := listen()
			routes[peer.name] = listener.Addr().String()
			serve(listener, peer.peer, func() bool { return n.reaches(peer) })
		}
	}

	process := must(net.Dial("unix", os.Getenv("FORK_SERVER")))
	must(fmt.Fprintf(process, "%s\n", must(json.Marshal(table{"directory": must(os.Getwd()), "settings": m.settings(own, members, routes)}))))
	must(fmt.Fscanln(process, &n.pid))
	go func() {
		io.Copy(io.Discard, process)
		process.Close()
		close(n.exited)
	}()

	security := grpc.WithInsecure()
	if m.ClientTLSInfo != nil {
		config := must(testTLSInfo.ClientConfig())
		config.ServerName = "localhost"
		security = grpc.WithTransportCredentials(credentials.NewTLS(config))
	}
	n.api = must(grpc.Dial(own.etcd, security, grpc.WithBackoffMaxDelay(pollInterval)))
	poll(func() bool {
		n.api.ResetConnectBackoff()
		if id := n.status().GetHeader().GetMemberId(); id != 0 {
			nodeIDs.Store(own, types.ID(id))
		}
		return n.hasExited() || contains(&nodeIDs, own) && n.health() != healthpb.HealthCheckResponse_UNKNOWN
	})
	if n.hasExited() {
		panic("the node exited; see nodes.log")
	}
	id, _ := nodeIDs.Load(own)
	n.id = id.(types.ID)
	for _, listener := range append(m.ClientListeners, m.grpcListener) {
		if listener != nil {
			serve(listener, own.etcd, func() bool { return true })
		}
	}
	return nil
}

// etcd's versions of the following functions use the v2 API or the server's internals.

func (m *member) WaitStarted(testing.TB) {}
func (c *cluster) waitVersion()          {}

func (c *cluster) waitMembersMatch(t testing.TB, _ []client.Member) {
	for _, m := range c.Members {
		poll(func() bool { return m.s.health() == healthpb.HealthCheckResponse_SERVING })
	}
	c.WaitLeader(t)
}

func checkLeaderTransition(m *member, old uint64) (leader uint64) {
	poll(func() bool {
		leader = m.s.Lead()
		return leader != 0 && leader != old
	})
	return leader
}

// waitLeader waits until the running members serve reads and follow one of them, and returns the index of that member.
func (c *cluster) waitLeader(_ testing.TB, members []*member) (index int) {
	poll(func() bool {
		leaders := map[types.ID]bool{}
		index = -1
		for i, m := range members {
			if m.s.hasExited() {
				continue
			}
			if !m.s.servesReads() {
				return false
			}
			leader := m.s.Leader()
			if leaders[leader] = true; leader == m.ID() {
				index = i
			}
		}
		return len(leaders) == 1 && index >= 0
	})
	return index
}
