// Client libraries for Go, as Debian packages them.
// test_client_libraries.py describes what the programs of this folder do.
package main

import (
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"reflect"
	"sync/atomic"
	"time"

	"github.com/FZambia/sentinel"
	"github.com/gomodule/redigo/redis"
	"github.com/mna/redisc"
)

const (
	lease   = 60_000
	timeout = 5 * time.Second
)

var (
	extend = redis.NewScript(1, "if redis.call('GET', KEYS[1]) == ARGV[1] "+
		"then return redis.call('PEXPIRE', KEYS[1], ARGV[2]) end return 0")
	release = redis.NewScript(1, "if redis.call('GET', KEYS[1]) == ARGV[1] "+
		"then return redis.call('DEL', KEYS[1]) end return 0")
	errLost = errors.New("the lock is lost")
	options = []redis.DialOption{redis.DialConnectTimeout(timeout), redis.DialReadTimeout(timeout)}
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func equal(found interface{}, err error, wanted interface{}) {
	check(err)
	if !reflect.DeepEqual(found, wanted) {
		log.Fatalf("%#v is not %#v", found, wanted)
	}
}

func dial(address string) (redis.Conn, error) {
	return redis.Dial("tcp", address, options...)
}

// connections returns a function that connects to a node. The key of the lock is the name of the library.
func connections(library string, nodes []string) func() redis.Conn {
	switch library {
	case "redigo":
		pool := &redis.Pool{Dial: func() (redis.Conn, error) { return dial(nodes[0]) }}
		return pool.Get
	case "redigo, sentinel":
		sentinels := &sentinel.Sentinel{Addrs: nodes, MasterName: "mymaster", Dial: dial}
		pool := &redis.Pool{
			Dial: func() (redis.Conn, error) {
				master, err := sentinels.MasterAddr()
				if err != nil {
					return nil, err
				}
				return dial(master)
			},
			TestOnBorrow: func(connection redis.Conn, _ time.Time) error {
				if !sentinel.TestRole(connection, "master") {
					return errors.New("not a master")
				}
				return nil
			},
		}
		return pool.Get
	case "redisc":
		cluster := &redisc.Cluster{StartupNodes: nodes, DialOptions: options}
		check(cluster.Refresh())
		return func() redis.Conn {
			connection := cluster.Get()
			if err := redisc.BindConn(connection, library); err != nil {
				log.Print(err)
			}
			return connection
		}
	}
	log.Fatalf("unknown library %q", library)
	return nil
}

func features(library string, connect func() redis.Conn) {
	connection, other := connect(), connect()
	defer connection.Close()
	defer other.Close()
	reply, err := connection.Do("SET", library, "mine", "PX", lease, "NX")
	equal(reply, err, "OK")
	reply, err = other.Do("SET", library, "theirs", "PX", lease, "NX")
	equal(reply, err, nil)
	_, err = other.Do("SET", library+":short", "theirs", "PX", 50)
	check(err)
	time.Sleep(200 * time.Millisecond)
	reply, err = connection.Do("SET", library+":short", "mine", "PX", 50, "NX")
	equal(reply, err, "OK")

	check(connection.Send("MULTI"))
	check(connection.Send("SET", library+":number", 1))
	check(connection.Send("INCR", library+":number"))
	reply, err = connection.Do("EXEC")
	equal(reply, err, []interface{}{"OK", int64(2)})
	_, err = connection.Do("RPUSH", library+":list", "element")
	check(err)
	element, err := redis.Strings(other.Do("BLPOP", library+":list", 1))
	equal(element, err, []string{library + ":list", "element"})

	subscriber := redis.PubSubConn{Conn: other}
	check(subscriber.Subscribe(library))
	equal(subscriber.Receive(), nil, redis.Subscription{Kind: "subscribe", Channel: library, Count: 1})
	_, err = connection.Do("PUBLISH", library, "hello")
	check(err)
	equal(subscriber.Receive(), nil, redis.Message{Channel: library, Data: []byte("hello")})
}

func call(script *redis.Script, connection redis.Conn, arguments ...interface{}) error {
	defer connection.Close()
	held, err := redis.Bool(script.Do(connection, arguments...))
	if err == nil && !held {
		return errLost
	}
	return err
}

func main() {
	library := os.Args[1]
	connect := connections(library, os.Args[2:])
	features(library, connect)
	var ended atomic.Bool
	go func() {
		io.Copy(io.Discard, os.Stdin)
		ended.Store(true)
	}()
	for !ended.Load() {
		if err := call(extend, connect(), library, "mine", lease); err != nil {
			log.Print(err)
		} else {
			fmt.Println("extended")
		}
		time.Sleep(20 * time.Millisecond)
	}
	check(call(release, connect(), library, "mine"))
}
