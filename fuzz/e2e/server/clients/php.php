<?php
// Client libraries for PHP, as Debian packages them.
// test_client_libraries.py describes what the programs of this folder do.
$packages = ['Predis', 'Symfony/Component/Lock', 'Illuminate/Redis', 'Illuminate/Queue', 'Illuminate/Cache'];
foreach ($packages as $package) {
    require "$package/autoload.php";
}
error_reporting(E_ALL & ~E_DEPRECATED);

use Illuminate\Container\Container;
use Symfony\Component\Lock\{LockFactory, Store\RedisStore};

const LEASE_SECONDS = 60;

[, $library] = $argv;
$nodes = array_slice($argv, 2);

function equal($found, $wanted): void
{
    if ($found !== $wanted) {
        throw new RuntimeException(json_encode($found) . ' is not ' . json_encode($wanted));
    }
}

/** Shared and exclusive locks of Symfony, on a client of phpredis or Predis. */
function symfony(string $name, callable $connect): array
{
    $locks = new LockFactory(new RedisStore($connect()));
    $others = new LockFactory(new RedisStore($connect()));
    $lock = $locks->createLock($name, LEASE_SECONDS);
    equal([$lock->acquire(), $others->createLock($name)->acquire()], [true, false]);
    equal($others->createLock("$name:short", 2.0, false)->acquire(), true);
    equal($locks->createLock("$name:short")->acquire(true), true);
    [$reader, $other] = [$locks->createLock("$name:shared"), $others->createLock("$name:shared")];
    equal([$reader->acquireRead(), $other->acquireRead(), $reader->acquire()], [true, true, false]);
    return [fn () => $lock->refresh(), fn () => $lock->release()];
}

/** A job for each extension, and a lock of the cache. */
function laravel(string $name, array $nodes): array
{
    $settings = ['clusters' => ['default' => $nodes], 'options' => ['cluster' => 'redis']];
    $redis = new Illuminate\Redis\RedisManager(new Container(), 'predis', $settings);
    $cache = new Illuminate\Cache\RedisStore($redis);
    $lock = $cache->lock($name, LEASE_SECONDS);
    equal([$lock->get(), $cache->lock($name, LEASE_SECONDS)->get()], [true, false]);
    // A client of a cluster wants the keys of a queue to have the same hash tag.
    $queue = new Illuminate\Queue\RedisQueue($redis, "{{$name}}");
    $queue->setContainer(new Container());
    $extend = function () use ($queue, $name) {
        $queue->push($name, 42);
        $job = $queue->pop();
        equal($job->payload()['data'], 42);
        $job->delete();
    };
    return [$extend, fn () => equal($lock->release(), true)];
}

$urls = array_map(fn ($node) => "tcp://$node", $nodes);
[$extend, $release] = match ($library) {
    'symfony-lock, phpredis cluster' => symfony($library, fn () => new RedisCluster(null, $nodes, 5, 5)),
    'symfony-lock, predis cluster' =>
        symfony($library, fn () => new Predis\Client($urls, ['cluster' => 'redis'])),
    'laravel, cluster' => laravel($library, $urls),
};
do {
    try {
        $extend();
        echo "extended\n";
    } catch (Exception $error) { // the node may be down
        fwrite(STDERR, get_class($error) . ": {$error->getMessage()}\n");
    }
    [$inputs, $none] = [[STDIN], null];
} while (stream_select($inputs, $none, $none, 0, 20_000) === 0);
$release();
