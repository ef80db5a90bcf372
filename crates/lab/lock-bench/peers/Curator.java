// Benchmarks Apache Curator's InterProcessMutex with threads that repeatedly lock and unlock.

import java.lang.management.ManagementFactory;
import java.util.ArrayList;
import java.util.List;
import java.util.Scanner;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Supplier;

import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.RetryOneTime;

public class Curator {
    /** Arguments: address, tasks, clients, `new`, `reused` or `contended` keys, and the hold time in milliseconds. */
    public static void main(String[] args) throws Exception {
        int tasks = Integer.parseInt(args[1]);
        boolean oneKey = args[3].equals("contended");
        boolean newKeys = args[3].equals("new");
        AtomicLong nextOrder = new AtomicLong(System.nanoTime());
        long hold = Long.parseLong(args[4]);
        List<CuratorFramework> clients = new ArrayList<>();
        for (int i = 0; i < Integer.parseInt(args[2]); i++) {
            CuratorFramework client = CuratorFrameworkFactory.newClient(args[0], 30_000, 10_000, new RetryOneTime(100));
            client.start();
            client.blockUntilConnected();
            clients.add(client);
        }
        System.out.println("ready");
        Scanner lines = new Scanner(System.in);
        while (lines.hasNextLine()) {
            long time = Long.parseLong(lines.nextLine().trim()) * 1_000_000;
            long start = System.nanoTime() + time / 8;
            long end = start + time;
            List<StringBuilder> timings = new ArrayList<>();
            List<Thread> threads = new ArrayList<>();
            for (int i = 0; i < tasks; i++) {
                String path = "/curator/key-" + (oneKey ? 0 : i);
                CuratorFramework client = clients.get(i % clients.size());
                InterProcessMutex reused = new InterProcessMutex(client, path);
                Supplier<InterProcessMutex> mutexes = () ->
                    newKeys ? new InterProcessMutex(client, "/curator/order-" + nextOrder.incrementAndGet()) : reused;
                StringBuilder output = new StringBuilder();
                timings.add(output);
                Thread thread = new Thread(() -> runTask(mutexes, hold, end, output));
                threads.add(thread);
                thread.start();
            }
            sleepUntil(start);
            long before = cpu();
            sleepUntil(end);
            long cpu = cpu() - before;
            for (Thread thread : threads) {
                thread.join();
            }
            StringBuilder record = new StringBuilder("{\"turns\":[");
            for (int i = 0; i < timings.size(); i++) {
                record.append(i == 0 ? "[" : ",[").append(timings.get(i)).append("]");
            }
            record.append("],\"start\":").append(start).append(",\"end\":").append(end);
            record.append(",\"cpu\":{\"secs\":").append(cpu / 1_000_000_000);
            record.append(",\"nanos\":").append(cpu % 1_000_000_000);
            System.out.println(record.append("},\"batch\":1,\"contended\":").append(oneKey).append("}"));
        }
        clients.forEach(CuratorFramework::close);
    }

    private static void runTask(Supplier<InterProcessMutex> mutexes, long hold, long end, StringBuilder output) {
        try {
            long acquireStarted;
            while ((acquireStarted = System.nanoTime()) < end) {
                InterProcessMutex mutex = mutexes.get();
                mutex.acquire();
                long acquired = System.nanoTime();
                if (hold > 0 && acquired < end) {
                    Thread.sleep(hold);
                }
                long releaseStarted = System.nanoTime();
                mutex.release();
                output.append(output.length() == 0 ? "[" : ",[");
                output.append(acquireStarted).append(',').append(acquired).append(',');
                output.append(releaseStarted).append(',').append(System.nanoTime()).append(']');
            }
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
    }

    private static void sleepUntil(long instant) throws InterruptedException {
        long remaining = instant - System.nanoTime();
        if (remaining > 0) {
            Thread.sleep(remaining / 1_000_000, (int) (remaining % 1_000_000));
        }
    }

    private static long cpu() {
        var system = (com.sun.management.OperatingSystemMXBean) ManagementFactory.getOperatingSystemMXBean();
        return system.getProcessCpuTime();
    }
}
