// Models for embassy-nrf: the 802.15.4 side of RADIO, flash that can be torn, pins that sense a level, a
// watchdog with its reset reason, and a buffered UART. A person at the button and a debug probe are here too.
// All of them report to one trace, in virtual time.
using System;
using System.Collections.Concurrent;
using System.Collections.Generic;
using System.IO;
using System.Linq;
using System.Threading;
using Antmicro.Renode.Core;
using Antmicro.Renode.Peripherals.Bus;
using Antmicro.Renode.Peripherals.CPU;
using Antmicro.Renode.Peripherals.UART;
using Antmicro.Renode.Peripherals.Wireless;
using Antmicro.Renode.Time;

namespace Antmicro.Renode.Peripherals.Quorate
{
    // Registers that keep what is written, and timers that a reset cancels.
    public abstract class Model : IDoubleWordPeripheral, IKnownSize
    {
        protected Model(IMachine machine) { this.machine = machine; }
        public virtual long Size => 0x1000;
        public virtual void Reset() { registers.Clear(); boots++; }
        public virtual uint ReadDoubleWord(long at) => registers.GetValueOrDefault(at);
        public virtual void WriteDoubleWord(long at, uint value) { registers[at] = value; }

        public void Trace(string text)
        {
            var emulation = EmulationManager.Instance.CurrentEmulation;
            emulation.TryGetMachineName(machine, out var name);
            var micros = emulation.MasterTimeSource.ElapsedVirtualTime.TotalMicroseconds;
            File.AppendAllText(Environment.GetEnvironmentVariable("TRACE"), $"{micros:F0} {name} {text}\n");
        }

        protected void After(long micros, Action action)
        {
            var boot = boots;
            machine.ScheduleAction(TimeInterval.FromMicroseconds((ulong)micros), _ => { if(boot == boots) action(); });
        }

        // A reset gives the processor a new thread. If time goes on before that runs, the boards take their turns
        // in another order, and a run on a busy host does not repeat.
        protected void ResetBoard()
        {
            var cpu = (ITimeSink)machine.SystemBus.GetCPUs().Single();
            machine.LocalTimeSource.ExecuteInNearestSyncedState(_ =>
            {
                machine.Reset();
                SpinWait.SpinUntil(() => cpu.TimeHandle.SinkSideActive, TimeSpan.FromSeconds(10));
            });
        }

        // Renode's own generator has a sequence for each thread, and timers run on any of them.
        protected int Random(int bound) => random.Next(bound);

        protected readonly IMachine machine;
        protected readonly Dictionary<long, uint> registers = new Dictionary<long, uint>();
        readonly Random random = new Random(++models);
        static int models;
        int boots;
    }

    // A frame arrives if the receiver listens to all of it, no other overlaps it, and chance does not lose it.
    public class Radio : Model, IRadio
    {
        const long RxEnable = 0x004, Start = 0x008, Stop = 0x00C, Disable = 0x010, CcaStart = 0x02C;
        const long CcaBusy = 0x148, PhyEnd = 0x16C, Shorts = 0x200, Enable = 0x304, Clear = 0x308;
        const long CrcStatus = 0x400, Packet = 0x504, State = 0x550;
        const uint Off = 0, RxIdle = 2, Rx = 3, Reserved = 7, Tx = 11;
        const uint ReadyToCca = 1 << 11, ReadyToStart = 1 << 19, OnCcaBusy = 1 << 18, OnPhyEnd = 1 << 27;

        public Radio(IMachine machine) : base(machine) { }
        public GPIO IRQ { get; } = new GPIO();
        public int Channel { get; set; }
        public int LossPercent { get; set; }
        // The radio reports a reserved state after it has sent a frame, and the driver panics.
        public bool IsBroken { get; set; }
        public event Action<IRadio, byte[]> FrameSent;

        public override void Reset() { base.Reset(); onAir = 0; IRQ.Unset(); }

        public override void WriteDoubleWord(long at, uint value)
        {
            switch(at)
            {
            case RxEnable when (ReadDoubleWord(Shorts) & ReadyToCca) != 0:
            case CcaStart: Assess(); break;
            case RxEnable: Enter((ReadDoubleWord(Shorts) & ReadyToStart) != 0 ? Rx : RxIdle); break;
            case Start: Enter(Rx); break;
            case Stop: Enter(ReadDoubleWord(State) == Off ? Off : RxIdle); break;
            case Disable: Enter(Off); break;
            case Enable: registers[Enable] = ReadDoubleWord(Enable) | value; break;
            case Clear: registers[Enable] = ReadDoubleWord(Enable) & ~value; break;
            default: registers[at] = value; break;
            }
            Update();
        }

        public void ReceiveFrame(byte[] frame, IRadio sender)
        {
            var isClear = onAir++ == 0 && ReadDoubleWord(State) == Rx;
            var (change, arrival) = (changes, ++arrivals);
            After(Airtime(frame), () =>
            {
                onAir--;
                if(!isClear || change != changes || arrival != arrivals || Random(100) < LossPercent) return;
                machine.SystemBus.WriteBytes(frame, ReadDoubleWord(Packet));
                registers[CrcStatus] = 1;
                Finish(RxIdle, PhyEnd);
            });
        }

        void Assess()
        {
            Enter(RxIdle);
            After(128, () =>
            {
                if(onAir > 0) { Finish(Off, CcaBusy); return; }
                Enter(Tx);
                // The length counts the two bytes of the checksum, and not itself.
                var frame = machine.SystemBus.ReadBytes(ReadDoubleWord(Packet), machine.SystemBus.ReadByte(ReadDoubleWord(Packet)) - 1);
                After(130, () => FrameSent?.Invoke(this, frame));
                After(130 + Airtime(frame), () => Finish(IsBroken ? Reserved : Off, PhyEnd));
            });
        }

        static long Airtime(byte[] frame) => 32 * (frame.Length + 7);
        void Enter(uint state) { registers[State] = state; changes++; }
        void Finish(uint state, long happened) { Enter(state); registers[happened] = 1; Update(); }
        void Update() => IRQ.Set(IsPending(PhyEnd, OnPhyEnd) || IsPending(CcaBusy, OnCcaBusy));
        bool IsPending(long happened, uint bit) => ReadDoubleWord(happened) != 0 && (ReadDoubleWord(Enable) & bit) != 0;

        int onAir, arrivals, changes;
    }

    // The pages of the store, or the UICR.
    public class Flash : Model, IBytePeripheral
    {
        public Flash(IMachine machine, int size) : base(machine) { cells = new byte[size]; Erase(0, size); }
        public override long Size => cells.Length;
        public bool IsWritable { get; set; }
        // The power fails during this write, counted from 1.
        public int CutAtWord { get; set; }

        public override void Reset() { isOff = false; IsWritable = false; }
        public byte ReadByte(long at) => cells[at];
        public override uint ReadDoubleWord(long at) => BitConverter.ToUInt32(cells, (int)at);
        public void WriteByte(long at, byte value) => Trace("error a single byte is written");

        public override void WriteDoubleWord(long at, uint value)
        {
            if(isOff) return;
            if(!IsWritable)
            {
                Trace($"error the word at {at} is written without the write mode");
                return;
            }

            if(!written.Add(at)) Trace($"error the word at {at} is written twice");
            if(--CutAtWord == 0)
            {
                (value, isOff) = (value | (uint)Random(int.MaxValue), true);
                Trace("cut");
                ResetBoard();
            }
            BitConverter.GetBytes(ReadDoubleWord(at) & value).CopyTo(cells, at);
        }

        public void Erase(int from, int bytes)
        {
            if(isOff) return;
            Array.Fill(cells, (byte)0xFF, from, bytes);
            written.RemoveWhere(at => at >= from && at < from + bytes);
        }

        readonly byte[] cells;
        readonly HashSet<long> written = new HashSet<long>();
        bool isOff;
    }

    // The flash controller. The processor skips the time of an erase. A halt would give it a new thread.
    public class Nvmc : Model
    {
        const long Ready = 0x400, Mode = 0x504, ErasePage = 0x508, EraseUicr = 0x514;
        const uint WriteMode = 1, EraseMode = 2;

        public Nvmc(IMachine machine, Flash records, Flash uicr) : base(machine)
        {
            this.records = records;
            this.uicr = uicr;
        }

        public override uint ReadDoubleWord(long at) => at == Ready ? 1 : base.ReadDoubleWord(at);

        public override void WriteDoubleWord(long at, uint value)
        {
            switch(at)
            {
            case ErasePage or EraseUicr when ReadDoubleWord(Mode) != EraseMode:
                Trace("error flash is erased without the erase mode");
                break;
            case ErasePage: Erase(value); break;
            case EraseUicr: uicr.Erase(0, (int)uicr.Size); break;
            default: registers[at] = value; break;
            }
            records.IsWritable = uicr.IsWritable = ReadDoubleWord(Mode) == WriteMode;
        }

        void Erase(uint page)
        {
            records.Erase((int)page - 0xC0000, 4096);
            Trace("erase");
            ((BaseCPU)machine.SystemBus.GetCurrentCPU()).SkipTime(TimeInterval.FromMilliseconds(85));
        }

        readonly Flash records, uicr;
    }

    // The event of GPIOTE for a pin that has the level that it senses.
    public class PortEvent : Model
    {
        public const long Event = 0x17C;

        public PortEvent(IMachine machine) : base(machine) { }
        public GPIO IRQ { get; } = new GPIO();
        public override void Reset() { base.Reset(); IRQ.Unset(); }
        public override void WriteDoubleWord(long at, uint value) { registers[at] = value; IRQ.Set(ReadDoubleWord(Event) != 0); }
    }

    // A button and an LED. Somebody holds the button until the LED has been lit for a while, and then takes a break.
    public class Pins : Model
    {
        const long Set = 0x508, Clear = 0x50C, In = 0x510, Latch = 0x520, ButtonConfig = 0x700 + 4 * 11;
        const uint Button = 1 << 11, Led = 1 << 13, SenseHigh = 2, SenseLow = 3;

        public Pins(IMachine machine, PortEvent port) : base(machine) { this.port = port; }
        public int LongestBreakMillis { get; set; }
        // The button is only tapped, whatever the LED does.
        public bool IsTapped { get; set; }
        // Only the script presses the button.
        public bool IsScripted { get; set; }

        public override void Reset() { base.Reset(); Light(false); Release(); }
        public override uint ReadDoubleWord(long at) => at == In ? (isPressed ? 0 : Button) : base.ReadDoubleWord(at);

        public override void WriteDoubleWord(long at, uint value)
        {
            if(at == Latch) registers[at] = ReadDoubleWord(Latch) & ~value;
            if(at == ButtonConfig) registers[at] = value;
            if((at == Set || at == Clear) && (value & Led) != 0) Light(at == Clear);
            Sense();
        }

        void Light(bool on)
        {
            if(on != isLit) Trace(on ? "lit" : "dark");
            if(on && !isLit && !IsTapped) After(100_000, Release);
            isLit = on;
        }

        void Release()
        {
            isPressed = false;
            Sense();
            After(200_000 + Random(1000 * LongestBreakMillis), () => { if(!IsScripted) Press(); });
        }

        public void Press()
        {
            isPressed = true;
            Sense();
            if(IsTapped) After(20_000, Release);
        }

        void Sense()
        {
            if((ReadDoubleWord(ButtonConfig) >> 16 & 3) != (isPressed ? SenseLow : SenseHigh)) return;
            registers[Latch] = Button;
            port.WriteDoubleWord(PortEvent.Event, 1);
        }

        readonly PortEvent port;
        bool isPressed, isLit;
    }

    // Crystals that start at once, and the reason for the last reset. The slow clock keeps its source until
    // it is stopped.
    public class Power : Model
    {
        const long StartSlow = 0x008, StopSlow = 0x00C, FastStarted = 0x100, SlowStarted = 0x104;
        const long ResetReasons = 0x400, SlowRuns = 0x414, SlowSource = 0x518;

        public Power(IMachine machine) : base(machine) { }
        public uint Reasons { get; set; }

        public override uint ReadDoubleWord(long at)
        {
            if(at == FastStarted || at == SlowStarted) return 1;
            return at == ResetReasons ? Reasons : base.ReadDoubleWord(at);
        }

        public override void WriteDoubleWord(long at, uint value)
        {
            switch(at)
            {
            case ResetReasons: Reasons &= ~value; break;
            case StartSlow: registers[SlowRuns] = 1; break;
            case StopSlow: registers[SlowRuns] = 0; break;
            case SlowSource when ReadDoubleWord(SlowRuns) != 0 && value != ReadDoubleWord(SlowSource):
                Trace("error the slow clock gets another source while it runs");
                break;
            case SlowSource: registers[at] = value; break;
            }
        }
    }

    // RNG, with a sequence that does not depend on the thread that runs the processor after a reset.
    public class Generator : Model
    {
        const long Ready = 0x100, Value = 0x508;

        public Generator(IMachine machine) : base(machine) { }

        public override uint ReadDoubleWord(long at)
        {
            if(at == Value) return (uint)Random(256);
            return at == Ready ? 1 : base.ReadDoubleWord(at);
        }
    }

    // A running watchdog ignores new settings, and keeps running through a soft reset. `machine Reset` stands
    // for the reset pin.
    public class Watchdog : Model
    {
        const long Start = 0x000, Runs = 0x400, Awaited = 0x404, Ticks = 0x504, Enabled = 0x508;
        const long Config = 0x50C, FirstRequest = 0x600, LastRequest = 0x61C, ResetControl = 0xD0C;
        const uint Reload = 0x6E524635, Reason = 1 << 1, RunsInSleep = 1 << 0, SoftReset = 1 << 2;

        public Watchdog(IMachine machine, Power power) : base(machine) { this.power = power; Reset(); }

        // Renode has one kind of reset, so this model watches for the processor's request.
        public void WatchSoftResets(IBusPeripheral nvic)
        {
            machine.SystemBus.SetHookBeforePeripheralWrite<uint>(nvic, (value, at) =>
            {
                isSoftReset |= at == ResetControl && (value & SoftReset) != 0;
                return value;
            });
        }

        public override void Reset()
        {
            if(!isSoftReset)
            {
                base.Reset();
                registers[Ticks] = uint.MaxValue;
                registers[Enabled] = 1;
                registers[Config] = RunsInSleep;
            }
            isSoftReset = false;
        }

        public override void WriteDoubleWord(long at, uint value)
        {
            var isRunning = ReadDoubleWord(Runs) != 0;
            switch(at)
            {
            case Ticks or Enabled or Config when !isRunning: registers[at] = value; break;
            case Start when !isRunning:
                registers[Runs] = 1;
                Restart();
                // The processor sleeps nearly always, so a watchdog that pauses then does not expire.
                if((ReadDoubleWord(Config) & RunsInSleep) != 0) Check();
                break;
            case >= FirstRequest and <= LastRequest when isRunning && value == Reload:
                registers[Awaited] &= ~(1u << (int)(at - FirstRequest) / 4);
                if(registers[Awaited] == 0) Restart();
                break;
            }
        }

        void Restart()
        {
            registers[Awaited] = ReadDoubleWord(Enabled);
            expiresAt = Now + (ReadDoubleWord(Ticks) + 1L) * 1_000_000 / 32_768;
        }

        void Check()
        {
            if(Now < expiresAt)
            {
                After(expiresAt - Now, Check);
                return;
            }

            Trace("watchdog");
            power.Reasons |= Reason;
            ResetBoard();
        }

        long Now => (long)machine.ElapsedVirtualTime.TimeElapsed.TotalMicroseconds;

        readonly Power power;
        long expiresAt;
        bool isSoftReset;
    }

    // Channels that start tasks at an event, and the first group of them.
    public class Ppi : Model
    {
        const long DisableGroup = 0x004, Enabled = 0x500, Enable = 0x504, Disable = 0x508;
        const long Events = 0x510, Tasks = 0x514, Group = 0x800, Forks = 0x910;

        public Ppi(IMachine machine) : base(machine) { }

        public override void WriteDoubleWord(long at, uint value)
        {
            switch(at)
            {
            case Enable: registers[Enabled] = ReadDoubleWord(Enabled) | value; break;
            case Disable: registers[Enabled] = ReadDoubleWord(Enabled) & ~value; break;
            case DisableGroup: WriteDoubleWord(Disable, ReadDoubleWord(Group)); break;
            default: registers[at] = value; break;
            }
        }

        public void OnEvent(long address)
        {
            for(var channel = 0; channel < 20; channel++)
            {
                var isEnabled = (ReadDoubleWord(Enabled) >> channel & 1) != 0;
                if(!isEnabled || ReadDoubleWord(Events + 8 * channel) != address) continue;
                Start(ReadDoubleWord(Tasks + 8 * channel));
                Start(ReadDoubleWord(Forks + 4 * channel));
            }
        }

        void Start(uint task) { if(task != 0) machine.SystemBus.WriteDoubleWord(task, 1); }
    }

    // The TIMER that counts received bytes. It wraps at its second compare register.
    public class Counter : Model
    {
        const long Count = 0x008, Clear = 0x00C, Capture = 0x040, Captured = 0x540, Limit = 0x544;

        public Counter(IMachine machine) : base(machine) { }

        public override void WriteDoubleWord(long at, uint value)
        {
            switch(at)
            {
            case Count: count = (count + 1) % ReadDoubleWord(Limit); break;
            case Clear: count = 0; break;
            case Capture: registers[Captured] = count; break;
            default: registers[at] = value; break;
            }
        }

        uint count;
    }

    // UARTE0 at 115,200 baud. The host's end is a pseudo-terminal.
    public class Uart : Model, IUART
    {
        const long Address = 0x40002000, StartRx = 0x000, StartTx = 0x008, FirstEvent = 0x100;
        const long RxReady = 0x108, RxEnd = 0x110, TxEnd = 0x120, RxStarted = 0x14C;
        const long Enabled = 0x300, Enable = 0x304, Disable = 0x308, SwitchOn = 0x500;
        const long RxPointer = 0x534, RxLength = 0x538, TxPointer = 0x544, TxLength = 0x548;
        const long ByteMicros = 87;

        public Uart(IMachine machine, Ppi ppi) : base(machine) { this.ppi = ppi; }
        public GPIO IRQ { get; } = new GPIO();
        public uint BaudRate => 115_200;
        public Bits StopBits => Bits.One;
        public Parity ParityBit => Parity.None;
        public event Action<byte> CharReceived;

        public override void Reset() { base.Reset(); space = 0; IRQ.Unset(); }
        public void WriteChar(byte value) => line.Enqueue(value);

        public override void WriteDoubleWord(long at, uint value)
        {
            switch(at)
            {
            case SwitchOn: After(ByteMicros, Receive); break;
            case StartRx:
                pointer = ReadDoubleWord(RxPointer);
                space = ReadDoubleWord(RxLength);
                Raise(RxStarted);
                break;
            case StartTx: After(ByteMicros * ReadDoubleWord(TxLength), Send); break;
            case Enable: registers[Enabled] = ReadDoubleWord(Enabled) | value; break;
            case Disable: registers[Enabled] = ReadDoubleWord(Enabled) & ~value; break;
            default: registers[at] = value; break;
            }
            Update();
        }

        void Send()
        {
            var bytes = machine.SystemBus.ReadBytes(ReadDoubleWord(TxPointer), (int)ReadDoubleWord(TxLength));
            foreach(var value in bytes) CharReceived?.Invoke(value);
            Raise(TxEnd);
        }

        void Receive()
        {
            After(line.IsEmpty ? 1_000 : ByteMicros, Receive);
            if(!line.TryDequeue(out var value)) return;
            if(space == 0)
            {
                Trace("error the UART has no buffer");
                return;
            }

            machine.SystemBus.WriteByte(pointer, value);
            pointer++;
            space--;
            Raise(RxReady);
            if(space == 0) Raise(RxEnd);
        }

        void Raise(long happened)
        {
            registers[happened] = 1;
            ppi.OnEvent(Address + happened);
            Update();
        }

        void Update() => IRQ.Set(Array.Exists(new[] { RxReady, RxEnd, TxEnd, RxStarted }, IsPending));

        bool IsPending(long happened)
        {
            var bit = (int)(happened - FirstEvent) / 4;
            return ReadDoubleWord(happened) != 0 && (ReadDoubleWord(Enabled) >> bit & 1) != 0;
        }

        readonly ConcurrentQueue<byte> line = new ConcurrentQueue<byte>();
        readonly Ppi ppi;
        uint pointer, space;
    }

    // Reads the log from the buffer of RTT, and measures the stack.
    public class Probe : Model
    {
        const ulong RamEnd = 0x20040000;
        const int Painted = 0x8000;

        public Probe(IMachine machine) : base(machine) { }
        public ulong ControlBlock { get; set; }

        public override void Reset() { base.Reset(); After(20_000, Poll); }
        public void Paint() => machine.SystemBus.WriteBytes(Array.ConvertAll(new byte[Painted], _ => (byte)0xA5), RamEnd - Painted);

        public void ReportStack()
        {
            var stack = machine.SystemBus.ReadBytes(RamEnd - Painted, Painted);
            Trace($"stack {Painted - Array.FindIndex(stack, value => value != 0xA5)}");
        }

        void Poll()
        {
            var bus = machine.SystemBus;
            uint Field(ulong at) => bus.ReadDoubleWord(ControlBlock + 28 + 4 * at);
            var (buffer, size, written, read, bytes) = (Field(0), Field(1), Field(2), Field(3), "");
            for(; size > 0 && read != written; read = (read + 1) % size) bytes += $"{bus.ReadByte(buffer + read):x2}";
            bus.WriteDoubleWord(ControlBlock + 40, read);
            if(bytes != "") Trace($"log {bytes}");
            After(20_000, Poll);
        }
    }
}
