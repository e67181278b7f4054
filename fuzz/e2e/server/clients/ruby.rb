# Client libraries for Ruby, as Debian packages them.
# test_client_libraries.py describes what the programs of this folder do.
require 'redis'
require 'sidekiq'
require 'sidekiq/launcher'
require 'timeout'

LEASE = 60_000
EXTEND =
  "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('PEXPIRE', KEYS[1], ARGV[2]) end return 0"
RELEASE = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0"

$stdout.sync = true
Redis.silence_deprecations = true
$library, *nodes = ARGV
$servers = nodes.map { |node| node.split(':') }.map { |host, port| { host: host, port: port.to_i } }

def equal(found, wanted)
  raise "#{found.inspect} is not #{wanted.inspect}" unless found == wanted
end

def redis(options)
  client, other = Array.new(2) { Redis.new(options) }
  equal client.set($library, 'mine', nx: true, px: LEASE), true
  equal other.set($library, 'theirs', nx: true, px: LEASE), false
  other.set("#{$library}:short", 'theirs', px: 50)
  sleep 0.2
  equal client.set("#{$library}:short", 'mine', nx: true, px: 50), true

  number = "{#{$library}}:number"
  equal client.multi { |transaction| [transaction.set(number, 1), transaction.incr(number)] }, ['OK', 2]
  other.rpush("#{$library}:list", 'element')
  equal client.blpop("#{$library}:list", timeout: 10), ["#{$library}:list", 'element']
  run = ->(script, *arguments) { equal client.eval(script, [$library], ['mine', *arguments]), 1 }
  [-> { run.call(EXTEND, LEASE) }, -> { run.call(RELEASE) }]
end

RESULTS = Queue.new

class Double
  include Sidekiq::Worker

  def perform(number)
    RESULTS << number * 2
  end
end

# A job for each extension.
def sidekiq(options)
  Sidekiq.redis = { size: 10, **options }
  Sidekiq.logger = Logger.new($stderr, level: Logger::WARN)
  worker = Sidekiq::Launcher.new(Sidekiq.options.merge(queues: ['default'], concurrency: 2))
  worker.run
  extend = lambda do
    Double.perform_async(21)
    # Sidekiq loses a job if the reply to its BRPOP is lost.
    equal Timeout.timeout(10) { RESULTS.pop }, 42
  end
  [extend, -> { worker.stop }]
end

sentinel = { url: 'redis://mymaster', sentinels: $servers }
extend, release =
  case $library
  when 'redis-rb' then redis($servers[0])
  when 'redis-rb, cluster' then redis(cluster: $servers)
  when 'redis-rb, sentinel' then redis(sentinel)
  when 'sidekiq, sentinel' then sidekiq(sentinel)
  end

ended = Thread.new { $stdin.read }
until ended.join(0.02)
  begin
    extend.call
    puts 'extended'
  rescue StandardError => error # the node may be down
    warn "#{error.class}: #{error.message}"
  end
end
release.call
