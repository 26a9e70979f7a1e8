// Load generator for etcd that runs closed loops on the official client, clientv3 (Debian's golang-etcd-server-dev).
//
//	etcdload ENDPOINTS [AUTHORITY CERTIFICATE KEY]   reads one request per line from standard input (see also production.go):
//	  fill                                           write every key once
//	  write|read IN_FLIGHT WARM_S SECONDS            prints @start, @end and one JSON row
//	  separate-write IN_FLIGHT WARM_S SECONDS        like write, but each loop has its own client and connection
//	  watch WATCHES WARM_S SECONDS                   one loop writes a key and waits until every watch has the event
//	  lock|handover IN_FLIGHT WARM_S SECONDS         like write, but with mutexes
//	  failover WRITERS KILL_AT_S SECONDS TIMELINE    prints @kill and a JSON row; the times (us) of successful writes go to TIMELINE
//
// A read is etcd's linearizable Get. Loop i uses connection i%C, where C is at most eight. Connection j uses only endpoint j%n,
// except during a failover, when every connection has all endpoints and clientv3's balancer chooses among them.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io/ioutil"
	"math/rand"
	"os"
	"sort"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"go.etcd.io/etcd/pkg/transport"
	"google.golang.org/grpc/grpclog"
)

const (
	keys             = 10000
	connectionsMax   = 8
	fillers          = 64
	failoverTimeout  = 5 * time.Second
	probeEvery       = 10 * time.Millisecond
	watchesPerClient = 20
	locksOfALoop     = 100
	pauseOnError     = 10 * time.Millisecond
)

var value = strings.Repeat("v", 100)
var tlsConfig *tls.Config

func key(i int) string { return fmt.Sprintf("key-%08d", i) }

func fail(err error) {
	fmt.Fprintln(os.Stderr, err)
	os.Exit(1)
}

func number(word string) float64 {
	n, err := strconv.ParseFloat(word, 64)
	if err != nil {
		fail(err)
	}
	return n
}

func dial(endpoints []string, count int, every bool) []*clientv3.Client {
	clients := make([]*clientv3.Client, count)
	for i := range clients {
		known := []string{endpoints[i%len(endpoints)]}
		if every {
			known = endpoints
		}
		client, err := clientv3.New(clientv3.Config{Endpoints: known, DialTimeout: 5 * time.Second, TLS: tlsConfig})
		if err != nil {
			fail(err)
		}
		clients[i] = client
	}
	return clients
}

func hangUp(clients []*clientv3.Client) {
	for _, client := range clients {
		client.Close()
	}
}

func row(fields map[string]interface{}) {
	text, _ := json.Marshal(fields)
	fmt.Println(string(text))
}

func fill(endpoints []string) {
	clients := dial(endpoints, connectionsMax, false)
	defer hangUp(clients)
	var loops sync.WaitGroup
	var next int64 = -1
	for w := 0; w < fillers; w++ {
		loops.Add(1)
		go func(client *clientv3.Client) {
			defer loops.Done()
			for i := int(atomic.AddInt64(&next, 1)); i < keys; i = int(atomic.AddInt64(&next, 1)) {
				if _, err := client.Put(context.Background(), key(i), value); err != nil {
					fail(err)
				}
			}
		}(clients[w%len(clients)])
	}
	loops.Wait()
	row(map[string]interface{}{"filled": keys})
}

// loops runs `inFlight` closed loops of `one`, which returns the latency to record, and prints the results for the measured period.
func loops(inFlight int, warm, seconds float64, one func(w int, random *rand.Rand) (time.Duration, error)) {
	var on, stop int32
	var errors int64
	latencies := make([][]float64, inFlight)
	var running sync.WaitGroup
	for w := 0; w < inFlight; w++ {
		running.Add(1)
		go func(w int) {
			defer running.Done()
			random := rand.New(rand.NewSource(time.Now().UnixNano() + int64(w)))
			mine := make([]float64, 0, 1<<14)
			for atomic.LoadInt32(&stop) == 0 {
				took, err := one(w, random)
				if atomic.LoadInt32(&on) == 0 {
					continue
				}
				if err != nil {
					atomic.AddInt64(&errors, 1)
				} else {
					mine = append(mine, float64(took)/1e6)
				}
			}
			latencies[w] = mine
		}(w)
	}
	time.Sleep(time.Duration(warm * 1e9))
	fmt.Println("@start")
	atomic.StoreInt32(&on, 1)
	begun := time.Now()
	time.Sleep(time.Duration(seconds * 1e9))
	atomic.StoreInt32(&on, 0)
	elapsed := time.Since(begun).Seconds()
	fmt.Println("@end")
	atomic.StoreInt32(&stop, 1)
	running.Wait()
	var all []float64
	for _, mine := range latencies {
		all = append(all, mine...)
	}
	sort.Float64s(all)
	result := map[string]interface{}{"errors": errors, "ops_per_s": float64(len(all)) / elapsed}
	if n := len(all); n > 0 {
		result["p50_ms"], result["p99_ms"], result["max_ms"] = all[n/2], all[n*99/100], all[n-1]
	}
	row(result)
}

func connections(inFlight int) int {
	if inFlight > connectionsMax {
		return connectionsMax
	}
	return inFlight
}

func measure(endpoints []string, op string, inFlight int, warm, seconds float64) {
	count := connections(inFlight)
	if op == "separate-write" {
		count = inFlight
	}
	clients := dial(endpoints, count, false)
	defer hangUp(clients)
	for _, client := range clients { // A client connects on its first request.
		if _, err := client.Get(context.Background(), key(0)); err != nil {
			fail(err)
		}
	}
	loops(inFlight, warm, seconds, func(w int, random *rand.Rand) (time.Duration, error) {
		client, k, begun := clients[w%len(clients)], key(random.Intn(keys)), time.Now()
		var err error
		if op == "read" {
			_, err = client.Get(context.Background(), k)
		} else {
			_, err = client.Put(context.Background(), k, value)
		}
		return time.Since(begun), err
	})
}

// measureWatches measures the time from the start of a write until all watches have received it. Each watch has its own goroutine.
// The watches of a client share one stream, and the write goes directly to the leader.
func measureWatches(endpoints []string, count int, warm, seconds float64) {
	clients := dial(endpoints, (count+watchesPerClient-1)/watchesPerClient, false)
	defer hangUp(clients)
	writer := dial([]string{leader(clients[0], endpoints)}, 1, false)
	defer hangUp(writer)
	var started, received sync.WaitGroup
	started.Add(count)
	for w := 0; w < count; w++ {
		go func(responses clientv3.WatchChan) {
			for response := range responses {
				if response.Created {
					started.Done()
				}
				received.Add(-len(response.Events))
			}
		}(clients[w/watchesPerClient].Watch(context.Background(), "watched", clientv3.WithCreatedNotify()))
	}
	started.Wait()
	loops(1, warm, seconds, func(int, *rand.Rand) (time.Duration, error) {
		begun := time.Now()
		received.Add(count)
		if _, err := writer[0].Put(context.Background(), "watched", value); err != nil {
			fail(err)
		}
		received.Wait()
		return time.Since(begun), nil
	})
}

func leader(client *clientv3.Client, endpoints []string) string {
	for _, endpoint := range endpoints {
		if status, err := client.Status(context.Background(), endpoint); err == nil && status.Leader == status.Header.MemberId {
			return endpoint
		}
	}
	return endpoints[0]
}

// measureLocks measures the mutexes of clientv3/concurrency. Either each loop acquires its own mutexes, or all loops contend for one,
// which is timed from its release to the next acquisition.
// Contenders for one mutex need separate sessions, so each loop has its own. All sessions are opened in advance.
func measureLocks(endpoints []string, op string, inFlight int, warm, seconds float64) {
	clients := dial(endpoints, connections(inFlight), false)
	defer hangUp(clients)
	sessions := make([]*concurrency.Session, inFlight)
	for w := range sessions {
		session, err := concurrency.NewSession(clients[w%len(clients)], concurrency.WithTTL(10))
		if err != nil {
			fail(err)
		}
		sessions[w] = session
	}
	counts := make([]int, inFlight)
	released := time.Now().UnixNano()
	loops(inFlight, warm, seconds, func(w int, _ *rand.Rand) (time.Duration, error) {
		name := "/lock/one"
		if op == "lock" {
			counts[w]++
			name = fmt.Sprintf("/lock/%d-%d", w, counts[w]%locksOfALoop)
		}
		begun := time.Now()
		mutex := concurrency.NewMutex(sessions[w], name)
		if err := mutex.Lock(context.Background()); err != nil {
			return 0, err
		}
		waited := time.Duration(time.Now().UnixNano() - atomic.LoadInt64(&released))
		atomic.StoreInt64(&released, time.Now().UnixNano())
		err := mutex.Unlock(context.Background())
		if op == "handover" {
			return waited, err
		}
		return time.Since(begun), err
	})
}

func failover(endpoints []string, writers int, killAt, seconds float64, path string) {
	file, err := os.Create(path)
	if err != nil {
		fail(err)
	}
	out := bufio.NewWriter(file)
	clients := dial(endpoints, 6, true)
	defer hangUp(clients)
	var lock sync.Mutex
	errors := 0
	write := func(i, k int) bool {
		ctx, cancel := context.WithTimeout(context.Background(), failoverTimeout)
		_, err := clients[i%len(clients)].Put(ctx, key(k%keys), value)
		cancel()
		now := time.Now().UnixNano() / 1000
		lock.Lock()
		defer lock.Unlock()
		if err != nil {
			errors++
		} else {
			fmt.Fprintln(out, now)
		}
		return err == nil
	}
	begun := time.Now()
	end := begun.Add(time.Duration(seconds * 1e9))
	var loops sync.WaitGroup
	for w := 0; w < writers; w++ {
		loops.Add(1)
		go func(w int) {
			defer loops.Done()
			random := rand.New(rand.NewSource(int64(w)))
			for time.Now().Before(end) {
				if !write(w, random.Int()) {
					time.Sleep(pauseOnError)
				}
			}
		}(w)
	}
	killed := false
	for i := 0; time.Now().Before(end); i++ { // An open loop sends a probe every 10 ms without waiting for the previous one.
		if !killed && time.Since(begun).Seconds() > killAt {
			killed = true
			fmt.Println("@kill")
		}
		loops.Add(1)
		go func(i int) { defer loops.Done(); write(i, i*7919) }(i)
		time.Sleep(probeEvery)
	}
	loops.Wait()
	out.Flush()
	file.Close()
	row(map[string]interface{}{"errors": errors})
}

func main() {
	if len(os.Args) == 5 {
		tlsConfig = must(transport.TLSInfo{TrustedCAFile: os.Args[2], CertFile: os.Args[3], KeyFile: os.Args[4]}.ClientConfig())
	} else if len(os.Args) != 2 {
		fail(fmt.Errorf("usage: etcdload ENDPOINTS [AUTHORITY CERTIFICATE KEY], requests on standard input"))
	}
	grpclog.SetLoggerV2(grpclog.NewLoggerV2(ioutil.Discard, ioutil.Discard, ioutil.Discard))
	endpoints := strings.Split(os.Args[1], ",")
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Fields(lines.Text())
		switch {
		case len(words) == 1 && words[0] == "fill":
			fill(endpoints)
		case len(words) == 4 && (words[0] == "write" || words[0] == "separate-write" || words[0] == "read"):
			measure(endpoints, words[0], int(number(words[1])), number(words[2]), number(words[3]))
		case len(words) == 4 && (words[0] == "lock" || words[0] == "handover"):
			measureLocks(endpoints, words[0], int(number(words[1])), number(words[2]), number(words[3]))
		case len(words) == 4 && words[0] == "watch":
			measureWatches(endpoints, int(number(words[1])), number(words[2]), number(words[3]))
		case len(words) == 5 && words[0] == "failover":
			failover(endpoints, int(number(words[1])), number(words[2]), number(words[3]), words[4])
		case len(words) == 1 && words[0] == "fill-objects":
			fillObjects(endpoints)
		case len(words) == 4:
			measureProduction(endpoints, words[0], int(number(words[1])), number(words[2]), number(words[3]))
		default:
			fail(fmt.Errorf("invalid request: %q", lines.Text()))
		}
	}
}
